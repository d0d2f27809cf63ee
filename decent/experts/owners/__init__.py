"""Experts of several owners: each trains an adapter of one pretrained model, on pictures of their
own, and anybody combines the adapters with a router.

Pictures are drawn by the model's own pipeline of diffusers, in which only the denoiser is replaced
by the mixture. So its scheduler, its guidance and its text encoders need no counterpart here.
"""
