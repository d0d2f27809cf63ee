"""Encode images as latents, and captions as conditions."""
