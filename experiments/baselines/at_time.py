"""Print the mean model's accuracy after three virtual seconds, from the CSV file of a sweep."""

import sys

import numpy as np
import pandas as pd

SECONDS = 3.0


def percent_at_time(curve: pd.DataFrame) -> float:
    return 100 * float(np.interp(SECONDS, curve["virtual_seconds"], curve["value"]))


if __name__ == "__main__":
    rows = pd.read_csv(sys.argv[1]).query("measure == 'merged_accuracy'")
    runs = rows.groupby(["method", "case", "seed"], sort=False)[["virtual_seconds", "value"]]
    by_seed = runs.apply(percent_at_time).groupby(["method", "case"], sort=False)
    print(by_seed.agg(["mean", "std"]).unstack(sort=False).round(1).to_string())
