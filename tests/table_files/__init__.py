"""Tests of the tables that decent reads and writes."""
