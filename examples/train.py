"""A plain training loop on handwritten digits, for one machine or several:

python examples/train.py
decent launch -n 4 examples/train.py
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decent

EPOCHS = 60

digits = load_digits()
images = torch.tensor(digits.data / 16, dtype=torch.float32)
labels = torch.tensor(digits.target)
training = TensorDataset(images[:1400], labels[:1400])
loader = decent.shard(DataLoader(training, batch_size=16, shuffle=True))  # this worker's part

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)

with decent.Gossip(model, optimizer, steps=EPOCHS * len(loader)) as gossip:
    for _ in range(EPOCHS):
        for x, y in loader:
            loss = nn.functional.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            gossip.step(loss=loss)  # never waits for a peer
    gossip.merge()  # the model is now the merged one
    accuracy = (model(images[1400:]).argmax(1) == labels[1400:]).float().mean()
    gossip.log(accuracy=accuracy)
    print(f"accuracy on unseen digits: {accuracy:.1%}")
