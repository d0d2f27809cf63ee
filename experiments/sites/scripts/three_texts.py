"""An ordinary script. It fine-tunes all parameters of a language model, in one pass."""

import argparse

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, get_cosine_schedule_with_warmup

parser = argparse.ArgumentParser()
parser.add_argument("--model", required=True)
parser.add_argument("--tokens", required=True, help="a folder with 0.pt, 1.pt and 2.pt")
parser.add_argument("--site", type=int, help="without it, the texts of all three sites")
options = parser.parse_args()

torch.manual_seed(0)
sites = range(3) if options.site is None else [options.site]
windows = torch.cat([torch.load(f"{options.tokens}/{site}.pt") for site in sites])
loader = DataLoader(windows, 4 * len(sites), shuffle=True)
model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32).train()
optimizer = torch.optim.AdamW(model.parameters(), 2e-4, fused=True)
schedule = get_cosine_schedule_with_warmup(optimizer, len(loader) // 10, len(loader))
for tokens in loader:
    optimizer.zero_grad()
    model(tokens, labels=tokens).loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    schedule.step()
torch.save(model.state_dict(), "model.pt")
