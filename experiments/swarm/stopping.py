"""Tune a pretrained model on little text until it overfits, and keep the best: `stopping.py`.

The variable SAMPLE_S emulates a device: a training step sleeps that long for each sample.
"""

import os
import time

import torch
from torch import nn
from trainer_script import MODEL, read_text
from transformers import AutoModelForCausalLM, EarlyStoppingCallback, Trainer, TrainingArguments

SAMPLE_S = float(os.environ.get("SAMPLE_S", 0))
BATCH_SIZE = 8
MOST_STEPS = 600
SAVED = "tuned"


def as_samples(rows: torch.Tensor, count: int) -> list[dict[str, torch.Tensor]]:
    return [{"input_ids": row, "labels": row} for row in rows.reshape(-1, 16)[:count]]


def sleep(layer: nn.Module, inputs: tuple[torch.Tensor]) -> None:
    if layer.training:
        time.sleep(SAMPLE_S * len(inputs[0]))


def main() -> None:
    model = AutoModelForCausalLM.from_pretrained(MODEL).float()
    model.get_output_embeddings().requires_grad_(False)
    model.get_input_embeddings().requires_grad_(False).register_forward_pre_hook(sleep)
    samples, held_out = read_text()
    arguments = TrainingArguments(
        SAVED,
        max_steps=MOST_STEPS,
        per_device_train_batch_size=BATCH_SIZE,
        learning_rate=1e-4,
        eval_strategy="steps",
        eval_steps=25,
        save_steps=25,
        save_total_limit=2,
        load_best_model_at_end=True,
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=as_samples(samples, 1024),
        eval_dataset=as_samples(held_out, 64),
        callbacks=[EarlyStoppingCallback(early_stopping_patience=3)],
    )
    trainer.train()
    trainer.save_model()
    trainer.save_state()


if __name__ == "__main__":
    main()
