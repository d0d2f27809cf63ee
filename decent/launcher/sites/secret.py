"""The secret from which a site's random numbers follow, so that no peer can compute them."""

import os
import secrets
from pathlib import Path

from decent.config import Config
from decent.files.run_folder import RunFolder
from decent.files.writing import write_secret
from decent.inputs.script import DRAWN_SEED


def secret_of_site(config: Config, out: Path) -> str:
    """Return what seeds a script with private data in place of the run's seed; else an empty text.

    It is drawn when the run begins in `out`. A run that began with a seed and without a secret, in
    an earlier release, keeps that seed.
    """
    files = RunFolder(out)
    has_seed_already = config.seed != DRAWN_SEED and files.identity.exists()
    if files.baseline.exists():  # it needs the split of the run that it is compared with
        files = RunFolder(out.parent)
    elif (
        config.has_sites
        and config.script.is_set
        and not (files.secret.exists() or has_seed_already)
    ):
        secret = os.environ.get("DECENT_SITE_SECRET") or secrets.token_hex(16)
        write_secret(files.secret, secret.encode())
    return files.secret.read_text("utf-8") if files.secret.exists() else ""
