"""Fine-tune MiniLM with sentence-transformers. The arguments are the loss and the seed."""

import sys
from typing import Any

from datasets import load_dataset
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.sentence_transformer import losses


def score_pair(row: dict[str, str], index: int) -> dict[str, Any]:
    return {"answer": row["right" if index % 2 else "wrong"], "score": float(index % 2)}


kind, seed = sys.argv[1:]
model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
data = load_dataset("data")
if kind == "cosine":
    data = data.map(score_pair, with_indices=True, remove_columns=["right", "wrong"])
else:
    data = data.remove_columns("wrong")
loss = {
    "cosine": losses.CosineSimilarityLoss(model),
    "contrastive": losses.MultipleNegativesRankingLoss(model),
    "cached": losses.CachedMultipleNegativesRankingLoss(model, mini_batch_size=8),
}[kind]
arguments = SentenceTransformerTrainingArguments(
    "out",
    num_train_epochs=1,
    per_device_train_batch_size=32,
    per_device_eval_batch_size=32,
    learning_rate=2e-4,
    eval_strategy="epoch",
    save_strategy="epoch",
    eval_on_start=True,
    use_cpu=True,
    report_to="none",
    seed=int(seed),
)
SentenceTransformerTrainer(model, arguments, data["train"], data["test"], loss).train()
model.save_pretrained("out/final")
