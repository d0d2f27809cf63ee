"""Judge a run with two workers by the runs alone, and write the table."""

import msgspec
from programs.catalogue import Program
from programs.trial import Trial

BEGIN = "<!-- programs -->"
END = "<!-- /programs -->"
MOST_WORK = 1.5
"""of both workers, relative to alone: 1 if every step is divided, and 2 if none is"""
LEAST_MARGIN = 0.02
"""of the metric, because three seeds can be close by chance"""


class Comparison(msgspec.Struct):
    """The runs of one program. Those alone have all succeeded."""

    versions: dict[str, str]
    commit: str
    alone: Trial
    other_seeds: list[float]
    """their last metrics"""
    together: Trial

    @property
    def seeds(self) -> list[float]:
        return [self.alone.metrics[-1], *self.other_seeds]

    @property
    def relative_work(self) -> float:
        return sum(self.together.work) / sum(self.alone.work)

    @property
    def is_divided(self) -> bool:
        both_train = sum(each > 0 for each in self.together.work) >= 2
        return both_train and self.relative_work < MOST_WORK and not self.together.whole_because

    def find_faults(self, program: Program) -> list[str]:
        """Return each way in which two workers have not done the job of one."""
        together = self.together
        faults = []
        if together.exit_code:
            faults.append(f"the exit code is {together.exit_code}, and 0 alone")
        if missing := sorted({*self.alone.files} - {*together.files}):
            faults.append(f"files are missing: {', '.join(missing)}")
        if added := sorted({*together.files} - {*self.alone.files}):
            faults.append(f"there are more files than alone: {', '.join(added)}")
        if self.is_divided and program.whole_because:
            faults.append(f"it is divided, so {program.whole_because}")
        if not self.is_divided and not program.whole_because:
            work = f"the workers trained on {self.relative_work:.2f} times the samples of one"
            faults.append(f"it is not divided: {'; '.join([work, *together.whole_because])}")
        return faults + self._check_metric(program)

    def _check_metric(self, program: Program) -> list[str]:
        name = program.metric.name
        sign = program.metric.sign
        worst = min(self.seeds, key=lambda value: sign * value)
        gain = sign * (worst - self.alone.metrics[0])
        margin = max(max(self.seeds) - min(self.seeds), LEAST_MARGIN * abs(worst))
        if gain <= 2 * margin:
            return [f"training alone improves the {name} too little to judge; train for longer"]
        if not self.together.metrics:
            return [f"it has written no finite {name}"]
        value = self.together.metrics[-1]
        limit = worst - sign * margin
        if sign * value < sign * limit:
            return [f"the {name} is {value:.4f}, and the seeds allow {limit:.4f}"]
        return []

    def format_row(self, program: Program) -> dict[str, str | int | None]:
        """Return the program's row of the table. A failed run has no times."""
        alone = self.alone
        together = self.together
        has_ended = together.exit_code == 0
        total = f"{together.total_s / alone.total_s:.2f}"
        training = f"{together.training_s / alone.training_s:.2f}"
        seeds = f"{min(self.seeds):.3f}–{max(self.seeds):.3f}"
        return {
            "program": program.title.format(version=next(iter(self.versions.values()))),
            "exit code": together.exit_code,
            "divided": "yes" if self.is_divided else "no",
            "same files": "yes" if together.files == alone.files else "no",
            "held-out metric alone, three seeds": f"{program.metric.name} {seeds}",
            "two workers": f"{together.metrics[-1]:.3f}" if together.metrics else None,
            "relative time": total if has_ended else None,
            "without the start": training if has_ended else None,
        }


def insert_table(page: str, table: str) -> str | None:
    """Return the page with `table` between its markers, or None if it has none."""
    before, _, rest = page.partition(BEGIN)
    _, end, after = rest.partition(END)
    return f"{before}{BEGIN}\n\n{table}\n\n{END}{after}" if end else None
