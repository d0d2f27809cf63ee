"""The benchmark of whole simulations, and the plain loop that it compares them with."""

from experiments.tools.bench.simulate import measure_whole_runs, train_plain_dpsgd


def test_the_plain_loop_learns() -> None:
    assert train_plain_dpsgd(workers=4, steps=60)["accuracy"] > 0.7


def test_a_whole_run_has_its_speed_and_memory() -> None:
    [row] = measure_whole_runs("network", [4], threads=1)["ring"]
    assert row["worker_steps_per_cpu_s"] > 0
    assert row["peak_mb"] > 10
