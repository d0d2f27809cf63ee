"""Tests of sweeps and their figures."""
