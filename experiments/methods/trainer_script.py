"""Fine-tune a pretrained model on Python's manual with a Trainer: `trainer_script.py STEPS`."""

import sys
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

MODEL = "EleutherAI/pythia-14m"
BATCH_SIZE = 16
LENGTH = 64
HELD_OUT = 256


def read_text() -> tuple[torch.Tensor, torch.Tensor]:
    """Return rows of tokens to train on, and others that are held out."""
    paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))  # topics repeat some
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokens = tokenizer("\n\n".join(paragraphs), return_tensors="pt").input_ids[0]
    rows = tokens.unfold(0, LENGTH, LENGTH)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[HELD_OUT:], rows[:HELD_OUT]


if __name__ == "__main__":
    model = AutoModelForCausalLM.from_pretrained(MODEL).float()
    data = [{"input_ids": row, "labels": row} for row in read_text()[0]]
    arguments = TrainingArguments(
        "tuned",
        max_steps=int(sys.argv[1]),
        per_device_train_batch_size=BATCH_SIZE,
        logging_steps=10,
        save_strategy="no",
        use_cpu=True,
    )
    trainer = Trainer(model, arguments, train_dataset=data)
    trainer.train()
    trainer.save_model()
    trainer.save_state()
