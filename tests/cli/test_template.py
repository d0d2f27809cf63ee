"""Templates for clusters are valid files that start the run."""

import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from decent.cli import main
from decent.inputs.finder import included_folder
from decent.launcher import supervisor

yaml = pytest.importorskip("yaml")
WORDS = ["digits", "--set", "steps=40"]
ARGUMENTS = ["--min-workers", "2", *WORDS]
"""of three: a run has succeeded without one"""


def template(cluster: str, *words: str) -> str:
    done = CliRunner().invoke(main, ["template", cluster, "-n", "3", *(words or WORDS)])
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.parametrize(
    "cluster", [path.stem for path in included_folder("launch").glob("clusters/*")]
)
def test_all_placeholders_are_replaced(cluster: str) -> None:
    text = template(cluster)
    assert "{{" not in text
    assert "3" in text
    assert shlex.join(WORDS) in text or str(WORDS).strip("[]").replace("'", '"') in text


@pytest.mark.parametrize("cluster", ["compose", "kubernetes", "skypilot"])
def test_no_port_is_opened_to_the_outside(cluster: str) -> None:
    documents = str([*yaml.safe_load_all(template(cluster))])
    assert not re.search("'ports'|network_mode|hostPort|hostNetwork|NodePort|LoadBal", documents)


def test_a_pod_for_each_worker() -> None:
    service, job = yaml.safe_load_all(template("kubernetes"))
    assert job["spec"]["completions"] == job["spec"]["parallelism"] == 3
    pod = job["spec"]["template"]["spec"]
    told = {each["name"]: each.get("value") for each in pod["containers"][0]["env"]}
    first = f"{job['metadata']['name']}-0.{service['metadata']['name']}"
    assert told["DECENT_RENDEZVOUS"] == f"{first}:29400"
    assert pod["subdomain"] == service["metadata"]["name"]


def test_a_service_for_each_worker() -> None:
    services = yaml.safe_load(template("compose"))["services"]
    assert [each["environment"]["DECENT_WORKER"] for each in services.values()] == ["0", "1", "2"]
    commands = [each["command"] for each in services.values()]
    assert len({command.pop(3) for command in commands}) == 3
    assert commands == [["decent", "worker", "-o", *ARGUMENTS]] * 3


def test_nodes_of_skypilot_install_this_clone() -> None:
    task = yaml.safe_load(template("skypilot"))
    (there, here), (bucket, _) = task["file_mounts"].items()
    assert f"pip install -c {there}/constraints.txt {there}\n" in task["setup"]
    assert f" -o {bucket}/" in task["run"]
    assert Path(here) == Path(__file__).resolve().parents[2]


def test_without_a_clone_skypilot_needs_its_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    share = shutil.copytree(included_folder("launch"), tmp_path / "_share" / "launch")
    monkeypatch.setattr(sys.modules["decent.cli.template"], "included_folder", lambda _: share)
    mounted = yaml.safe_load(template("skypilot"))["file_mounts"]
    assert mounted["~/decent-source"] == "/YOUR-CLONE-OF-DECENT"


def test_a_unit_for_any_worker() -> None:
    started = rf"^ExecStart=/\S+ -m decent worker -o runs/\S+-%i {shlex.join(ARGUMENTS)}$"
    assert re.search(started, template("systemd"), re.M)


@pytest.mark.parametrize(
    ("cluster", "request_"),
    [
        ("compose", "gpus: all +# {}"),
        ("kubernetes", "nvidia.com/gpu: {}"),
        ("skypilot", r"accelerators: \w+:{}"),
        ("slurm", "#SBATCH --gpus-per-task={}"),
    ],
)
def test_gpus_are_asked_for_unless_the_run_is_on_the_cpu(
    cluster: str, request_: str, tmp_path: Path
) -> None:
    script = tmp_path / "a $cript.py"
    script.touch()
    for words, gpus in (
        (["digits"], []),
        (["digits", "--set", "runtime.device=auto"], ["1"]),
        ([str(script)], ["1"]),
        (["--gpus-per-worker", "2", str(script)], ["2"]),
    ):
        text = template(cluster, *words)
        assert re.findall(request_.format(r"(\d+)"), text) == gpus
        assert re.search(r'-o,? "?[/\w-]+/(digits|a__cript)-\d+-\d+', text)
    if cluster == "compose":
        assert re.findall(r'CUDA_VISIBLE_DEVICES: "(\S+)"', text) == ["0,1", "2,3", "4,5"]


@pytest.mark.parametrize("cluster", ["compose", "kubernetes", "slurm", "systemd"])
def test_a_stopped_worker_has_time_for_its_checkpoint(cluster: str) -> None:
    pattern = r"(?:stop_grace_period: |GracePeriodSeconds: |TERM@|TimeoutStopSec=)(\d+)"
    [seconds] = re.findall(pattern, template(cluster))
    assert int(seconds) > supervisor.KEEP_S + supervisor.WRITE_S


ODD_WORDS = [
    "50%i",
    "$HOME ${HOME}",
    "$(DECENT_WORKERS)",
    "it's",
    'a "b"',
    "back\\slash",
    "two\nlines",
]


def odd_template(cluster: str, tmp_path: Path) -> str:
    """Return the template of a script with arguments in which some cluster would replace parts."""
    script = tmp_path / "train.py"
    script.touch()
    done = CliRunner().invoke(main, ["template", cluster, "-n", "3", str(script), *ODD_WORDS])
    assert done.exit_code == 0, done.output
    return done.stdout


def test_a_unit_passes_arguments_on_as_they_are(tmp_path: Path) -> None:
    expected = (
        r"""50%%i "$$HOME $${HOME}" "$$(DECENT_WORKERS)" "it's" "a \"b\"" "back\\slash" """
        r'"two\nlines"'
    )
    assert re.search(
        f"^ExecStart=.*train.py {re.escape(expected)}$", odd_template("systemd", tmp_path), re.M
    )


def test_compose_passes_arguments_on_as_they_are(tmp_path: Path) -> None:
    services = yaml.safe_load(odd_template("compose", tmp_path))["services"]
    words = services["worker-2"]["command"][-len(ODD_WORDS) :]
    assert [word.replace("$$", "$") for word in words] == ODD_WORDS
    assert not any(re.search(r"(?<!\$)\$(\$\$)*(?!\$)", word) for word in words)


def test_shells_of_clusters_pass_arguments_on_as_they_are(tmp_path: Path) -> None:
    _, job = yaml.safe_load_all(odd_template("kubernetes", tmp_path))
    [script] = job["spec"]["template"]["spec"]["containers"][0]["args"]
    scripts = {
        "kubernetes": script.replace("$$", "$"),  # as Kubernetes does
        "skypilot": yaml.safe_load(odd_template("skypilot", tmp_path))["run"],
        "slurm": odd_template("slurm", tmp_path),
    }
    for cluster, text in scripts.items():
        words = shlex.split(text, comments=True)
        assert words[-len(ODD_WORDS) :] == ODD_WORDS, cluster


def test_an_unknown_template() -> None:
    done = CliRunner().invoke(main, ["template", "slurmy", "-n", "3"])
    assert done.exit_code == 2
    assert "slurm" in done.output


def test_the_kind_of_template_is_not_taken_for_a_command() -> None:
    done = CliRunner().invoke(main, ["template", "slurm", "digits", "-n", "3"])
    assert done.exit_code == 0, done.output
    assert re.search(r"-n 3 -o runs/\S+ digits\n$", done.stdout)
