"""What people do who train together, with real commands on computers behind routers.

With `pytest -s`, the tests print how long people wait.
"""

import os
import pty
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from decent.files.machines import read_machines
from decent.files.writing import read_json
from launcher.averaging import until
from launcher.homes import Homes, router_address
from launcher.people import Person

# Each wait has its own limit. Their sum depends on the load.
pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(0)]
ROOT = Path(__file__).resolve().parents[2]
LINE = r"decent join (\w{20,})\s"
SCRIPT = """
import argparse, os, time, torch, decent

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=1_000_000)
parser.add_argument("--note")
steps = parser.parse_args().steps

fixed = torch.Generator().manual_seed(0)
inner, outer = torch.randn(200, 64, generator=fixed) / 50, torch.randn(64, 8, generator=fixed)
test = torch.randn(20_000, 200, generator=fixed)

def loss_on(x):
    return torch.nn.functional.cross_entropy(model(x), ((x @ inner).tanh() @ outer).argmax(1))

model = torch.nn.Sequential(torch.nn.Linear(200, 64), torch.nn.GELU(), torch.nn.Linear(64, 8))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
with decent.Gossip(model, optimizer, steps=steps) as gossip:
    gossip.keep(scheduler=scheduler)
    print("begins at step", gossip.steps)
    for step in gossip.range():
        loss = loss_on(torch.randn(8, 200))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()
        time.sleep(0.03)
        gossip.step(loss=loss)
    gossip.merge()
    gossip.log(loss=loss_on(test))
"""
STRANGER = """
import sys
from decent.transport.relay import has_other_token
from decent.transport.rendezvous_server import RendezvousClient, RendezvousRequest

host, port = sys.argv[1], 29400
for token in ("", "a guess"):
    request = RendezvousRequest("run", (1,), "stranger", text="x")
    response = RendezvousClient(host, port, token).ask(request)
    assert response.refused and not response.texts and not response.occupied_by
    assert has_other_token(host, port, token)
print("has got nothing")
"""


def from_the_readme(person: Person) -> list[str]:
    """Give a person the example, and return the README's command with --invite."""
    shutil.copytree(ROOT / "examples", person.folder / "examples")
    readme = (ROOT / "README.md").read_text()
    [line] = re.findall(r"(?m)^decent (launch --invite.*?examples/\w+.py) +#", readme)
    return [*shlex.split(line), "--steps", "100"]  # fewer, to save time


@contextmanager
def terminal() -> Iterator[tuple[int, int]]:
    """Yield the keyboard of a new terminal, and the end that a program reads."""
    keyboard, device = pty.openpty()
    yield keyboard, device
    os.close(keyboard)
    os.close(device)


@pytest.mark.skipif(not shutil.which("miniupnpd"), reason="miniupnpd is not installed")
def test_two_homes_meet_with_one_command_each(three: Homes, tmp_path: Path) -> None:
    """Only the router of the first maps ports. A stranger tries that port meanwhile."""
    three.map_ports(1, tmp_path, nat_pmp=False)
    first, friend = Person(three, "1", tmp_path), Person(three, "2", tmp_path)
    first.start("launch", "--port-mapping", *from_the_readme(first)[1:])
    code = first.reads(LINE)
    line_s = first.seconds
    first.reads(f"forwards {router_address(1)}:29400")
    assert "nothing" in three.output("3", sys.executable, "-c", STRANGER, router_address(1))
    with terminal() as (keyboard, device):
        friend.start("join", code, stdin=device)
        friend.reads("Run it")
        os.write(keyboard, b"y\n")
        friend.trains_until(1)
    print(f"the line after {line_s:.0f} s; the friend trains after {friend.seconds:.0f} s")
    first.ends()
    friend.ends()
    assert first.model == friend.model
    assert read_json(first.run_folder / "summary.json")["merged_among"] == [0, 1]
    assert "warning" not in first.screen + friend.screen
    assert not three.mapped_ports(1)


def test_without_a_mapping_both_read_what_to_do(three: Homes, tmp_path: Path) -> None:
    first, friend = Person(three, "1", tmp_path), Person(three, "2", tmp_path)
    first.start("launch", "--port-mapping", *from_the_readme(first)[1:])
    advice = first.reads(r"(?s)For friends elsewhere.*HOST:29400")
    advice_s = first.seconds
    friend.start("join", first.reads(LINE))
    friend.ends(1)
    print(f"advice after {advice_s:.0f} s, and for the friend after {friend.seconds:.0f} s")
    assert advice in friend.screen
    assert not [*friend.folder.glob("runs")]


@contextmanager
def browser() -> Iterator[Any]:
    """Yield a Chromium that only opens files, or skip the test."""
    from selenium import webdriver

    driver = shutil.which("chromedriver")
    if driver is None:
        pytest.skip("chromium-driver is not installed")
    options = webdriver.ChromeOptions()
    for flag in ("headless", "no-sandbox", "disable-dev-shm-usage", "no-proxy-server"):
        options.add_argument(f"--{flag}")
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE localhost")
    with webdriver.Chrome(options, webdriver.ChromeService(driver)) as opened:
        yield opened


def test_three_in_one_home(three: Homes, tmp_path: Path) -> None:
    """They need no line, but a confirmation. Each report shows all three, and no alarm."""
    for number, name in enumerate(("b", "c", "x"), 3):
        three.add_computer(1, name, number)
    first, second, third, stranger = (Person(three, name, tmp_path) for name in "1bcx")
    (first.folder / "train.py").write_text(SCRIPT)
    first.start(
        "launch", "--invite", "2", "--wait", "2", "--name", "desk", "train.py", "--steps", "300"
    )
    first.reads("training begins when")

    odd_name = "<img src=x onerror=alert(1)>"
    odd_words = "</table><script>document.title=1</script>\x1b[2J"
    stranger.start("join", "--yes", "--name", "laptop")
    address = first.reads(r"They have to reach (192.168.1.2:\d+)")
    stranger.reads(rf"1  {address}[\s\S]*Your number")
    assert not re.search("desk|train", stranger.screen)
    assert "nothing" in three.output("x", sys.executable, "-c", STRANGER, "192.168.1.2")
    second.start("join", "--yes", "--name", "laptop")
    number = second.reads(r"Your number is (\d{6})")
    first.reads(f"laptop at 192.168.1.3 asks to join.*{number}")
    first.in_another_terminal("invite", "--accept", number)
    second.reads("All of it is in")
    third.start("join", first.reads(LINE), "--yes", "--name", odd_name, "--", "--note", odd_words)

    for person in (first, second, third):
        assert person.reads(r"begins at step (\d+)") == "0"
    for person in (first, second, third):
        person.ends()
        assert "\x1b" not in person.screen
        assert not re.search("(?m)^(warning|error)", person.screen)
    assert sum(each.own_steps > 0 for each in read_machines(first.run_folder)) == 3
    stranger.ends(1)
    assert [path.name for path in stranger.folder.iterdir()] == ["x.log"]
    assert first.model == second.model == third.model

    with browser() as page:
        for person in (first, third):
            person.in_another_terminal("report", str(person.run_folder))
            person.in_another_terminal("report", str(person.run_folder), "--audit")
            page.get((person.run_folder / "report.html").as_uri())
            text = page.find_element("tag name", "main").text
            table = page.find_element("tag name", "table").text
            for words in ("desk", "laptop", odd_name, "<script>document.title=1"):
                assert words in table
            assert "All 3 workers were merged" in text
            assert "audit passed" in text
            assert len(re.findall(r"\b[2-4]\d %", table)) == 3  # their shares of the work
            assert not re.search(r"failed|dead|restarted|lost|Warning|–\s", text), text
            assert not page.find_elements("css selector", ".red, .yellow, img, script")
            plots = page.find_elements("css selector", "figure svg")
            assert all(plot.size["height"] > 50 for plot in plots)
            assert "laptop" in plots[0].text


@pytest.mark.skipif(not shutil.which("miniupnpd"), reason="miniupnpd is not installed")
def test_three_homes_outlive_the_one_that_invited(three: Homes, tmp_path: Path) -> None:
    """The router of one friend maps a port too. Another friend has never been there before."""
    for home in (1, 2):
        three.map_ports(home, tmp_path)
    first, second, third = (Person(three, name, tmp_path) for name in "123")
    (first.folder / "train.py").write_text(SCRIPT)
    invite = "launch", "--invite", "2", "--port-mapping", "train.py"
    first.start(*invite)
    line = first.reads(LINE)
    second.start("join", line, "--yes", "--port-mapping")
    second.trains_until(100)
    three.lose("1")
    third.start("join", line, "--yes")
    third.ends(1)
    assert "`decent invite`" in third.screen
    third.start(*second.in_another_terminal("invite").split()[1:], "--yes")
    third.trains_until(1)
    first.start(*invite)
    assert first.reads(LINE) == line
    assert int(first.reads(r"begins at step (\d+)")) > 100

    def all_train() -> bool:
        machines = read_machines(third.run_folder)
        return sum(each.state == "training" and bool(each.steps_per_s) for each in machines) == 3

    until(all_train, "all train", third.process)
    first.in_another_terminal("finish", str(first.run_folder))
    for person in (first, second, third):
        person.ends()
    assert first.model == second.model == third.model
