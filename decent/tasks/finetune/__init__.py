"""Fine-tuning of language models without code: texts in the shapes that people have, an adapter on
a frozen model, and a comparison of the adapters at the end."""
