"""Account for a run whose workers are slow, come and go: what was lost, and through whom."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from rich.filesize import decimal

from decent.files.records import Account, Summary, Waits, WorkerResult
from decent.files.run_folder import MERGED
from decent.observe.formatting import format_count, format_workers

MUCH_LEFT_OUT = 0.03
"""A larger share of the samples is worth a warning."""
NOTABLE = 0.05
"""the share of the time, or of the steps, from which waiting or being cut off is named"""
MOST_MEANS = 0.85
"""A smaller share of the scheduled means is worth a warning. The merge may replace the last."""
BLOCKING: dict[str | None, str] = {"local-sgd": "local_sgd", "diloco": "diloco"}
"""the round-based form of an averaging"""


def account_for(results: Sequence[WorkerResult], here: Collection[int] = ()) -> Account:
    """Combine what the workers have seen. The one that has stayed longest knows most.

    In a run on several machines, this one has the workers `here`.
    """
    stats = {each["id"]: each["stats"] for each in results if each.get("stats")}
    waited = defaultdict[str, float](float)
    for each in results:
        for worker, share in each.get("waited_for", {}).items():
            waited[worker] += share / max(1, len(stats) - 1)
    counted = [each["samples_left_out"] for each in results if "samples_left_out" in each]
    histories = [each["members"] for each in stats.values() if each.get("members")]
    cut_off = {str(me): each.get("cut_off_steps", 0) for me, each in stats.items()}
    account: Account = {
        "samples_left_out": min(counted, key=lambda each: each["first_step"], default=None),
        "slowed_by": {k: round(share, 3) for k, share in waited.items() if share >= NOTABLE},
        "cut_off_steps": {worker: steps for worker, steps in cut_off.items() if steps},
        "groups": max((each.get("groups", 1) for each in stats.values()), default=1),
        "members": min(histories, key=lambda each: each[0][1], default=[]),
    }
    if waits := _summarise_waits(results):
        account["waits"] = waits
    if due := max((each.get("means_due") or 0 for each in stats.values()), default=0):
        account["means"] = max(each.get("means") or 0 for each in stats.values()), due
    if factored := sum(each.get("factored_values", 0) for each in stats.values()):
        sent = sum(each["values_mixed"] + each.get("values_sent", 0) for each in stats.values())
        share = factored / sent
        bits = 8 * sum(each.get("factor_bytes", 0) for each in stats.values()) / factored
        account["factors"] = round(share, 3), round(bits, 3)
    unreached = {k for me in stats.keys() & {*here} for k in stats[me].get("unreached", ())}
    if unreached - {*here}:
        account["unreached"] = sorted(unreached - {*here})
    if lost := max((each.get("lost_steps", 0) for each in stats.values()), default=0):
        account["lost_steps"] = lost
    return account


def _summarise_waits(results: Sequence[WorkerResult]) -> Waits | None:
    results = [each for each in results if (each.get("stats") or {}).get("exchange_share")]
    if not results:
        return None

    def total(name: str) -> float:
        return float(sum(each["stats"][name] for each in results))

    steps = sum(each.get("own_steps") or each.get("steps") or 1 for each in results)
    return {
        "steps": round(min(1.0, total("prompt_steps") / steps), 3),
        "time": round(total("waiting_s") / total("stepping_s"), 3),
        "expected": round(total("exchange_share") / len(results), 3),
    }


def _describe_waits(waits: Waits) -> str:
    if waits["steps"] >= 0.01:
        return (
            f"{100 * waits['steps']:.0f} % of the steps waited for other workers, which added "
            f"{100 * waits['time']:.0f} % to their time (exchange.wait)"
        )
    return (
        "steps did not wait for other workers, which would take at least "
        f"{100 * waits['expected']:.0f} % of a step (exchange.wait)"
    )


def warn_of_losses(account: Account, steps: int, averaging: str | None) -> Iterator[str]:
    """Yield warnings about a run of so many `steps` that has lost samples or edges."""
    counted = account["samples_left_out"]
    # The default has its own warnings about lost workers and a lack of memory.
    if averaging != "all" and counted and counted["share"] > MUCH_LEFT_OUT:
        yield (
            f"{100 * counted['share']:.2g} % of the samples were left out, because the workers "
            "that had them were lost, fell behind or lacked memory. Train that much longer"
        )
    if "lost_steps" in account:
        yield (
            f"the model lacks about {format_count(account['lost_steps'], 'step')}, because the "
            "workers that had them were lost before they could pass them on. Use the model or "
            "checkpoint of such a machine if it has one, or train that much longer"
        )
    done, due = account.get("means", (0, 0))
    if averaging in BLOCKING and 0 < done < MOST_MEANS * due - 1:
        yield (
            f"only {done} of {due} means were completed, because steps do not wait for them. For "
            f"the published method, which waits, use a task with --method {BLOCKING[averaging]}"
        )
    if account["groups"] > 1:
        yield (
            f"without its absent workers, the graph fell apart into {account['groups']} groups, "
            "which did not gossip with each other. If you name no graph, it closes its gaps"
        )
    for worker, alone in account["cut_off_steps"].items():
        if alone > NOTABLE * steps:
            yield f"worker {worker} was cut off from all others for {format_count(alone, 'step')}"


def _has_lost_most(account: Account, merged: Collection[int]) -> bool:
    """Return whether the merge had at most half of the workers that the run has had at a time."""
    counts = [count for _, _, count in account["members"]]
    return 2 * len(merged) <= max(counts, default=len(merged) + len(account["unreached"]))


def warn_of_second_model(account: Account, merged: Collection[int]) -> Iterator[str]:
    """Yield a warning if the workers `merged` may have been the smaller side of a split network."""
    if merged and "unreached" in account and _has_lost_most(account, merged):
        yield (
            f"there may be a second model: {format_workers(account['unreached'])} could not be "
            "reached at the end. If such a machine has finished too, copy its merged model here, "
            f"test both, and keep the better one or average them: decent merge {MERGED} "
            "other.safetensors -o both.safetensors"
        )


def describe_account(summary: Summary) -> str:
    """Return a few lines on members, samples, waiting and traffic; none for an uneventful run."""
    account = summary.get("account")
    if account is None:
        return ""
    lines = []
    counts = [count for _, _, count in account["members"]]
    if len(counts) > 1:
        lines.append(
            f"workers: {counts[0]} at first, between {min(counts)} and {max(counts)} meanwhile, "
            f"{counts[-1]} at the end"
        )
    merged = summary["merged_among"]
    if merged and "unreached" in account and not _has_lost_most(account, merged):
        lines.append(
            f"not reached at the end: {format_workers(account['unreached'])}. A machine that was "
            "only cut off ends with a model of its own"
        )
    counted = account["samples_left_out"]
    is_gossip = summary["averaging"] == "gossip"
    if counted and counted["share"] >= (0.0005 if lines or is_gossip else MUCH_LEFT_OUT):
        since = f" from step {counted['first_step']} on" if counted["first_step"] > 1 else ""
        lines.append(f"samples left out{since}: {100 * counted['share']:.1f} %")
    for worker, share in account["slowed_by"].items() if lines else ():
        lines.append(f"the others waited {100 * share:.0f} % of their time for worker {worker}")
    everyone = [*summary["workers"], *summary.get("lost_machines", [])]
    ends = [each["exchanges"]["completed"] or 0 for each in everyone if each["exchanges"]]
    if is_gossip and len(ends) > 1:
        sent = sum(each["bytes"]["sent"] or 0 for each in everyone)
        lines.append(
            f"on average, a worker made {format_count(round(sum(ends) / len(ends)), 'exchange')} "
            f"and sent {decimal(round(sent / len(ends)))}"
        )
    share, bits = account.get("factors", (0, 0))
    if share >= NOTABLE:
        lines.append(
            f"{100 * share:.0f} % of the exchanges were in low-rank factors of {bits:.2g} bits per "
            "value, because signs would have taken too long"
        )
    waits = account.get("waits")
    if waits and (waits["steps"] >= 0.01 or 0.01 <= waits["expected"] < 1):
        lines.append(_describe_waits(waits))
    if "means" in account and summary["averaging"] in BLOCKING:
        done, due = account["means"]
        lines.append(f"means before the merge: {done} completed, {due} scheduled")
    return "\n".join(lines)
