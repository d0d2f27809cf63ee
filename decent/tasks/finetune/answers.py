"""Generate answers to held-out prompts, to compare the base model with the fine-tuned one."""

from collections.abc import Iterator, Sequence
from typing import Any

from decent.model.modules import evaluation_mode
from decent.tasks.finetune.columns import Sample
from decent.tasks.finetune.templates import Template

NEW_TOKENS = 48
LONGEST_S = 5.0
"""the time limit for generating one answer"""
OPENING = 12
"""words of a text that the model continues"""


def question_of(sample: Sample) -> str:
    """Return a sample's prompt: the message before the first answer, or a text's first words."""
    if sample.messages:
        return sample.messages[_first_answer_index(sample) - 1].content
    words = sample.text.split()
    return " ".join(words[: min(OPENING, max(1, len(words) // 2))])


def answer_all(model: Any, tokenizer: Any, samples: Sequence[Sample]) -> Iterator[str]:
    """Yield the model's answer to each sample's prompt, by greedy decoding."""
    template = Template(tokenizer, for_training=False)
    for sample in samples:
        prompt = question_of(sample)
        if sample.messages:
            asked = sample.messages[: _first_answer_index(sample)]
            prompt = template.apply(asked, sample.variables, add_generation_prompt=True)
        is_complete = sample.messages or prompt.startswith(tokenizer.bos_token or ())
        ids = tokenizer(prompt, add_special_tokens=not is_complete, return_tensors="pt")
        ids = ids["input_ids"].to(model.device)
        ends = model.generation_config.eos_token_id
        ends = {*(ends if isinstance(ends, list) else [ends]), tokenizer.eos_token_id} - {None}
        with evaluation_mode(model):
            written = model.generate(
                input_ids=ids,
                attention_mask=ids.new_ones(ids.shape),
                max_new_tokens=NEW_TOKENS,
                max_time=LONGEST_S,
                do_sample=False,
                eos_token_id=[*ends] or None,
                pad_token_id=min(ends, default=0),
            )
        yield tokenizer.decode(written[0, ids.shape[1] :], skip_special_tokens=True).strip()


def _first_answer_index(sample: Sample) -> int:
    return next(k for k, message in enumerate(sample.messages) if k and message.is_learned)
