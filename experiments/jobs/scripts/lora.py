"""Teach a language model to write reviews, with a LoRA and the SFTTrainer of TRL."""

from common import parse_arguments, print_result, read_reviews
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import SFTConfig, SFTTrainer

options = parse_arguments()
set_seed(options.seed)


def texts(split: str, count: int) -> Dataset:
    return Dataset.from_list(read_reviews(split, count)).remove_columns("label")


trainer = SFTTrainer(
    options.model,
    SFTConfig(
        "checkpoints",
        num_train_epochs=2,
        per_device_train_batch_size=options.batch,
        learning_rate=options.lr,
        eval_strategy="epoch",
        save_strategy="epoch",
        seed=options.seed,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        average_tokens_across_devices=False,  # or DiLoCo's ranks would meet in every step
        report_to="none",
    ),
    train_dataset=texts("train", options.samples),
    eval_dataset=texts("test", options.held_out),
    peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
)
trainer.train()
trainer.save_model("model")
*_, last = (each for each in trainer.state.log_history if "eval_loss" in each)
print_result(last["eval_loss"], last["eval_mean_token_accuracy"])
