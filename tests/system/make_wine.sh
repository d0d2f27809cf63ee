#!/usr/bin/env bash
# Install Python for Windows, with what decent needs, under Wine: make_wine.sh FOLDER PYTHON
# Afterwards FOLDER/python runs it. Needs wine, binutils and micromamba. PYTHON is one with pip.
set -euo pipefail

project=$(realpath "$(dirname "$0")/../..")
python=$(realpath -s "$2")
for program in wine ld micromamba; do
    command -v $program >/dev/null || { echo "$0 needs the program $program" >&2; exit 1; }
done
mkdir -p "$1"
cd "$1"

make_prefix() {
    export WINEPREFIX=$PWD/prefix WINEDEBUG=-all
    wineboot --init
    wine winecfg -v win10
    # Libraries written in Rust take random numbers from a DLL that Wine 8 lacks.
    printf '%s\n' "LIBRARY bcryptprimitives.dll" EXPORTS \
        "ProcessPrng = advapi32.SystemFunction036" >random.def
    as -o nothing.o /dev/null
    objcopy -O pe-x86-64 nothing.o
    ld -m i386pep --shared -e 0 random.def nothing.o \
        -o prefix/drive_c/windows/system32/bcryptprimitives.dll
}
make_prefix >prefix.log 2>&1 </dev/null &

micromamba create -q -y -p "$PWD/cpython" --platform win-64 --override-channels -c conda-forge \
    python=3.14
rm cpython/DLLs/_wmi.pyd  # `platform` does without it, and Wine 8 lacks what it calls

# pip evaluates conditions as on Linux, and would add CUDA to torch. So torch is installed apart.
install() {
    "$python" -m pip install -q --no-compile --upgrade --target site --only-binary :all: \
        --platform win_amd64 --python-version 3.14 -c "$project/constraints.txt" "$@"
}
"$python" - "$project/pyproject.toml" >requirements.txt <<'END'
import sys, tomllib
needed = tomllib.load(open(sys.argv[1], "rb"))["project"]["dependencies"]
print(*(each for each in needed if not each.startswith("torch")), sep="\n")
END
install -r requirements.txt colorama fsspec jinja2 setuptools sympy typing-extensions
install --no-deps torch
wait $! || { cat prefix.log; exit 1; }

# Wine 8 lacks a function of the C library that numpy needs, and answers to OpenMP's questions.
cat >python <<END
#!/bin/sh
export WINEPREFIX="$PWD/prefix" WINEDEBUG=-all WINEDLLOVERRIDES="ucrtbase=n,b;winedbg.exe=d"
export WINEPATH="Z:$PWD/cpython/Library/bin" PYTHONPATH="Z:$PWD/site;Z:$project"
export KMP_AFFINITY=disabled
exec wine "$PWD/cpython/python.exe" "\$@"
END
chmod +x python
