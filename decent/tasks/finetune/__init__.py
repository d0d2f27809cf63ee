"""The built-in task that fine-tunes a language model with LoRA, on data in common formats."""
