"""Make a small language model from nothing: a tokenizer, a Llama configuration and some training.

    texts = [path.read_text() for path in folder.rglob("*.py")]
    make_base(Path("base"), texts, steps=2000, width=256, layers=6)

The result is a folder that transformers opens like any other model. Tests make one in a second, and
experiments one that is worth fine-tuning in a few minutes.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from torch import Tensor
from torch.nn.functional import cross_entropy
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

END_OF_TEXT = "<|endoftext|>"
CHAT_TEMPLATE = """\
{% for message in messages -%}
<|im_start|>{{ message['role'] }}
{{ message['content'] }}<|im_end|>
{% endfor -%}
{% if add_generation_prompt -%}
<|im_start|>assistant
{% endif -%}"""
"""the format ChatML, which many models use"""
WARMUP = 0.05
"""fraction of the pretraining in which the learning rate rises"""

Progress = Callable[[int, float], object]
"""is called with each step and its loss"""


def train_tokenizer(texts: Iterable[str], size: int = 512) -> PreTrainedTokenizerFast:
    """Return a byte-level BPE tokenizer with `size` tokens and a chat template."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        special_tokens=[END_OF_TEXT, "<|im_start|>", "<|im_end|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        eos_token=END_OF_TEXT,
        pad_token=END_OF_TEXT,
        additional_special_tokens=["<|im_start|>", "<|im_end|>"],
        chat_template=CHAT_TEMPLATE,
    )


def make_model(
    tokens: int, width: int = 32, layers: int = 2, heads: int = 4, context: int = 1024
) -> LlamaForCausalLM:
    """Return a Llama model for `tokens` different tokens, with random weights.

    It has about layers · 12 · width² + tokens · width parameters.
    """
    config = LlamaConfig(
        vocab_size=tokens,
        hidden_size=width,
        intermediate_size=8 * width // 3,
        num_hidden_layers=layers,
        num_attention_heads=heads,
        num_key_value_heads=heads,
        max_position_embeddings=context,
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=0,
        pad_token_id=0,
    )
    return LlamaForCausalLM(config)


def tokenize(tokenizer: PreTrainedTokenizerFast, texts: Sequence[str]) -> Tensor:
    """Return the tokens of all `texts`, one after the other, with a mark at the end of each."""
    ends = [text + END_OF_TEXT for text in texts]
    return torch.cat([torch.tensor(each) for each in tokenizer(ends)["input_ids"]])


def pretrain(
    model: LlamaForCausalLM,
    tokens: Tensor,
    steps: int,
    batch_size: int = 16,
    window: int = 128,
    lr: float = 3e-3,
    seed: int = 0,
    progress: Progress = lambda step, loss: None,
) -> float:
    """Train `model` to predict the next of the `tokens` [n], and return the mean loss of the last
    tenth of the steps."""
    device = next(model.parameters()).device
    optimizer = torch.optim.AdamW(model.parameters(), lr=lr, betas=(0.9, 0.95), weight_decay=0.1)
    random = torch.Generator().manual_seed(seed)
    losses = []
    model.train()
    for step in range(steps):
        rising = (step + 1) / max(1, WARMUP * steps)
        falling = 0.55 + 0.45 * math.cos(math.pi * step / steps)
        for group in optimizer.param_groups:
            group["lr"] = lr * min(rising, falling)
        starts = torch.randint(len(tokens) - window, (batch_size, 1), generator=random)
        batch = tokens[starts + torch.arange(window + 1)].to(device)
        with torch.autocast(device.type, torch.bfloat16, enabled=device.type == "cuda"):
            scores = model(input_ids=batch[:, :-1], use_cache=False).logits
        loss = cross_entropy(scores.flatten(0, 1).float(), batch[:, 1:].flatten())
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
        progress(step, losses[-1])
    model.eval()
    last = losses[-max(1, steps // 10) :]
    return sum(last) / len(last)


def make_base(
    folder: Path,
    texts: Sequence[str],
    steps: int = 20,
    tokens: int = 512,
    width: int = 32,
    layers: int = 2,
    heads: int = 4,
    batch_size: int = 8,
    window: int = 64,
    dtype: torch.dtype = torch.float32,
    device: str = "cpu",
    seed: int = 0,
    progress: Progress = lambda step, loss: None,
) -> float:
    """Save a language model that was trained on `texts`, with its tokenizer, in `folder`.

    Return its training loss in nats per token.
    """
    torch.manual_seed(seed)
    tokenizer = train_tokenizer(texts, tokens)
    model = make_model(len(tokenizer), width, layers, heads).to(device)
    loss = pretrain(
        model,
        tokenize(tokenizer, texts),
        steps,
        batch_size,
        window,
        seed=seed,
        progress=progress,
    )
    model.to("cpu", dtype).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return loss
