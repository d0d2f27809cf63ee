"""Run resnet.py on one machine, with batch norm on each half of a batch, as two workers have it."""

import runpy
from pathlib import Path

import torch
from torch.nn.functional import batch_norm

on_whole = torch.nn.BatchNorm2d.forward


def on_halves(layer: torch.nn.BatchNorm2d, batch: torch.Tensor) -> torch.Tensor:
    if not layer.training:
        return on_whole(layer, batch)
    first, second = batch.chunk(2)
    second = batch_norm(second, None, None, layer.weight, layer.bias, training=True, eps=layer.eps)
    return torch.cat([on_whole(layer, first), second])


torch.nn.BatchNorm2d.forward = on_halves
runpy.run_path(str(Path(__file__).with_name("resnet.py")), run_name="__main__")
