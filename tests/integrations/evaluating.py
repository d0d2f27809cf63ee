"""A script that trains with several Trainers, and repeats each of their evaluations afterwards."""

import copy
import json
import os
import time
from pathlib import Path

import torch
import transformers as hf
import trl
from datasets import Dataset
from peft import LoraConfig

ME = int(os.environ["RANK"])
HELD_OUT = 47
ARGUMENTS = {
    "num_train_epochs": 2,
    "per_device_train_batch_size": 8,
    "per_device_eval_batch_size": 4,
    "learning_rate": 0.003,
    "eval_strategy": "epoch",
    "save_strategy": "no",
    "use_cpu": True,
    "report_to": "none",
}


def tokens(count, seed):
    return torch.randint(2, 30, (count, 6), generator=torch.Generator().manual_seed(seed)).tolist()


def weighted_sums(output):
    """Return figures that depend on every prediction and label, and on their order."""
    arrays = {"predictions": output.predictions, "labels": output.label_ids}
    return {name: float(each.ravel() @ range(each.size)) for name, each in arrays.items()}


def classifier(kind=hf.Trainer, held_out=None, **options):
    sizes = {"hidden_size": 12, "num_hidden_layers": 1, "intermediate_size": 12, "vocab_size": 30}
    training, test = (
        [{"input_ids": each, "label": each[0] % 2} for each in rows]
        for rows in (tokens(16, 0), held_out or tokens(HELD_OUT, 1))
    )
    return kind(
        hf.BertForSequenceClassification(hf.BertConfig(**sizes)),
        hf.TrainingArguments("out", **ARGUMENTS),
        train_dataset=training,
        eval_dataset=test,
        compute_metrics=weighted_sums,
        **options,
    )


def lora():
    return trl.SFTTrainer(
        os.environ["BASE"],
        trl.SFTConfig("out", bf16=False, **ARGUMENTS),
        train_dataset=Dataset.from_dict({"input_ids": tokens(16, 0)}),
        eval_dataset=Dataset.from_dict({"input_ids": tokens(HELD_OUT, 1)}),
        peft_config=LoraConfig(task_type="CAUSAL_LM"),
    )


def translator():
    sizes = {"vocab_size": 30, "d_model": 8, "d_kv": 2, "d_ff": 8, "num_layers": 1}
    options = {"predict_with_generate": True, "generation_max_length": 2}
    return hf.Seq2SeqTrainer(
        hf.T5ForConditionalGeneration(hf.T5Config(decoder_start_token_id=0, **sizes)),
        hf.Seq2SeqTrainingArguments("out", **options, **ARGUMENTS),
        train_dataset=[{"input_ids": each, "labels": each} for each in tokens(16, 0)],
        eval_dataset=[{"input_ids": each, "labels": each} for each in tokens(HELD_OUT, 1)],
        compute_metrics=weighted_sums,
    )


class OwnLoss(hf.Trainer):
    def compute_loss(self, *arguments, **options):
        return super().compute_loss(*arguments, **options)


def collate_and_draw(rows):
    torch.rand(1)
    return hf.default_data_collator(rows)


class Watcher(hf.TrainerCallback):
    """Keeps the model, the figures and the number of forward passes of each evaluation."""

    def __init__(self, model):
        self.model = model
        self.passes = 0
        self.pause_s = 0.1
        self.states = []
        self.evaluations = []

    def before_forward(self, module, _):
        if module is self.model and not module.training:
            self.passes += 1
            time.sleep(self.pause_s)

    def on_evaluate(self, *_, metrics, **__):
        others = "runtime", "second", "epoch", "num_tokens"
        figures = {name: value for name, value in metrics.items() if not name.endswith(others)}
        self.evaluations.append({"figures": figures, "passes": self.passes})
        self.states.append(copy.deepcopy(self.model.state_dict()))
        self.passes = 0


CASES = {
    "classifier": classifier,
    "lora": lora,
    "translator": translator,
    "own loss": lambda: classifier(OwnLoss),
    "random collator": lambda: classifier(data_collator=collate_and_draw),
    "other data": lambda: classifier(held_out=tokens(HELD_OUT, 1 + ME)),
    "same first batch": lambda: classifier(held_out=tokens(4, 0) + tokens(HELD_OUT, 1 + ME)),
}
for name, make_trainer in CASES.items():
    hf.set_seed(0)
    trainer = make_trainer()
    watcher = Watcher(trainer.model)
    trainer.add_callback(watcher)
    with torch.nn.modules.module.register_module_forward_pre_hook(watcher.before_forward):
        trainer.train()
        watcher.pause_s = 0
        for state in watcher.states[:2]:
            trainer.model.load_state_dict(state)
            trainer.evaluate()
    Path(os.environ["NOTES"], f"{name} {ME}.json").write_text(json.dumps(watcher.evaluations))
