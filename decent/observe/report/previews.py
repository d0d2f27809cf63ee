"""Show sample images from the diffusion experts in a run's report."""

from base64 import b64encode
from pathlib import Path

from decent.errors import ConfigError
from decent.inputs import toml
from decent.observe.report import markup

TASK = "decent.experts.task:Expert"
MOST = 16
"""the most experts that are shown"""


def render_previews(configuration: str) -> str:
    """Return a section with the newest previews of the ensemble that a run trains.

    It is empty for runs of another task, and if there are no previews.
    """
    try:
        task = toml.loads(configuration).get("task")
    except ConfigError:
        return ""
    if not isinstance(task, dict) or task.get("name") != TASK:
        return ""
    figures = ""
    for title, file in newest_previews(Path(str(task.get("folder", ""))))[: MOST + 1]:
        data = b64encode(file.read_bytes()).decode()
        caption = markup.html_paragraph(title, "dim")
        figures += f'<figure><img alt="" src="data:image/png;base64,{data}">{caption}</figure>\n'
    if not figures:
        return ""
    return f'<h2>What the experts draw</h2>\n<div class="plots">\n{figures}</div>\n'


def newest_previews(ensemble: Path) -> list[tuple[str, Path]]:
    """Return a title and the newest picture of the ensemble, and of each of its networks."""
    folder = ensemble / "previews"
    if not (folder / "ensemble.png").is_file():
        return []
    found = [("the ensemble", folder / "ensemble.png")]
    experts = sorted(folder.glob("expert_*"), key=lambda each: (len(each.name), each.name))
    for network in (*experts, folder / "dense", folder / "student"):
        newest = max(network.glob("*.png"), default=None)
        if newest is not None:
            found.append((f"{network.name.replace('_', ' ')}, step {int(newest.stem):,}", newest))
    return found
