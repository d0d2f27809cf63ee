"""The version of decent. pyproject.toml reads it here; CHANGELOG.md lists the earlier ones."""

VERSION = "0.11.0"
