#!/usr/bin/env bash
# invite.sh PYTHON ARGUMENT...: the site in folder 0 invites those in 1 and 2, as users do.
# The arguments are those of `decent launch`. Each site adds `--site NUMBER` to the script's.
python=$1
shift
export HOME=$PWD
arguments=("$@")
until [[ ${arguments[0]} == *.py ]]; do arguments=("${arguments[@]:1}"); done

# Run decent as this site, with its output in `log` and its exit code in `code`.
as_site() {
    cd "$1" || exit
    shift
    timeout 600 "$python" -m decent "$@" >log 2>&1
    echo $? >code
}

as_site 0 launch --invite 2 --wait 2 --no-port-mapping --set work.data=private -o run "$@" --site 0 &
until invitation=$(grep -soP -m 1 'decent join \K\S+' 0/log); do
    [ -e 0/code ] && exit 1
    sleep 0.1
done
for site in 1 2; do
    as_site $site join "$invitation" --yes --no-install --no-port-mapping -o run \
        -- "${arguments[@]:1}" --site $site &
done
wait
