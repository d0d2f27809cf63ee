"""Fine-tune the layers of a pretrained model on Python's manual: `trainer.py STEPS`.

The variable SAMPLE_S emulates a device: a forward pass sleeps that long for each sample.
"""

import os
import sys
import time

from trainer_script import BATCH_SIZE, MODEL, read_text
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

SAMPLE_S = float(os.environ.get("SAMPLE_S", 0))

model = AutoModelForCausalLM.from_pretrained(MODEL).float()
model.get_output_embeddings().requires_grad_(False)
tokens = model.get_input_embeddings().requires_grad_(False)
tokens.register_forward_pre_hook(lambda _, inputs: time.sleep(SAMPLE_S * len(inputs[0])))
data = [{"input_ids": row, "labels": row} for row in read_text()[0].reshape(-1, 16)]
arguments = TrainingArguments(
    "tuned",
    max_steps=int(sys.argv[1]),
    per_device_train_batch_size=2 * BATCH_SIZE,
    logging_steps=10,
    save_strategy="no",
    use_cpu=True,
)
trainer = Trainer(model, arguments, train_dataset=data)
trainer.train()
trainer.save_model()
