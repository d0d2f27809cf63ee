"""Fine-tune a text encoder on the sentiment of reviews, with the Trainer of transformers."""

import transformers
from common import parse_arguments, print_result, read_reviews

options = parse_arguments()
transformers.set_seed(options.seed)
tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)


def tokenize(split: str, count: int) -> list[dict]:
    return [{**tokenizer(row["text"]), "label": row["label"]} for row in read_reviews(split, count)]


def accuracy(output: transformers.EvalPrediction) -> dict[str, float]:
    return {"accuracy": (output.predictions.argmax(1) == output.label_ids).mean()}


trainer = transformers.Trainer(
    transformers.AutoModelForSequenceClassification.from_pretrained(options.model),
    transformers.TrainingArguments(
        "checkpoints",
        num_train_epochs=2,
        per_device_train_batch_size=options.batch,
        learning_rate=options.lr,
        eval_strategy="epoch",
        save_strategy="epoch",
        seed=options.seed,
        use_cpu=True,
        average_tokens_across_devices=False,  # which doubles a classifier's loss under DDP
        report_to="none",
    ),
    train_dataset=tokenize("train", options.samples),
    eval_dataset=tokenize("test", options.held_out),
    processing_class=tokenizer,
    compute_metrics=accuracy,
)
trainer.train()
trainer.save_model("model")
*_, last = (each for each in trainer.state.log_history if "eval_loss" in each)
print_result(last["eval_loss"], last["eval_accuracy"])
