"""Helpers for torch models: the flat parameter vector, buffers, adapters and model files."""
