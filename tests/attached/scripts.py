"""Generate training scripts that know nothing of decent, from the habits that users have."""

from random import Random
from typing import NamedTuple

EPOCHS = 3
SAMPLERS = "in order", "shuffled", "weighted", "subset", "processes", "stream"
ADAM = "Adam(model.parameters(), lr=0.1, betas=(0.5, 0.999))"
"""With the usual momentum the loss swings to the end. Without decent, batches of 16 then end
anywhere from 0.003 to 0.047, by the order of the samples alone."""
START = """
import math, os, torch, toy
from safetensors.torch import save_file
torch.manual_seed(0)
model = toy.Sums()
optimizer = torch.optim.{optimizer}
loader = toy.loader({sampler!r}, {size})
steps = {limit} or {epochs} * math.ceil(len(loader) / {accumulated})
scheduler = toy.scheduler({scheduler!r}, optimizer, steps)
"""
LOOP = """
{prepare}
step = 0
for epoch in range({epochs}):
    model.train()
    for number, batch in enumerate(loader, 1):
{learn}
        if has_stepped:
            step += 1
            toy.note(same=[step, optimizer.param_groups[0]["lr"]])
            if {scheduler!r} != "halving":
                scheduler.step()
            if step % 16 == 0 and {is_main}:
                os.makedirs(f"out/step-{{step}}")
                torch.save(plain.state_dict(), f"out/step-{{step}}/model.pt")
            if step == steps:
                break
    if {scheduler!r} == "halving":
        scheduler.step()
    model.eval()
    toy.note(same=sum(len(each["i"]) for each in toy.loader("in order", 50)))
    if step == steps:
        break
if {is_main}:
    save_file(plain.state_dict(), "model.tmp")
    os.replace("model.tmp", "model.safetensors")
{barrier}
assert os.path.exists("model.safetensors")
toy.note_loss(plain)
"""
BY_HAND = """\
        {backward}(model(**batch)["loss"] / {accumulated})
        has_stepped = number % {accumulated} == 0 or number == len(loader)
        if has_stepped:
            optimizer.step()
            optimizer.zero_grad()"""
ACCUMULATE = """\
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
        has_stepped = accelerator.sync_gradients"""
LOOPS = {
    "plain": {"prepare": "plain = model"},
    "torchrun": {
        "prepare": """
import torch.distributed as dist
alone = dict(store=dist.HashStore(), rank=0, world_size=1)
dist.init_process_group("gloo", **({} if "RANK" in os.environ else alone))
plain, model = model, torch.nn.parallel.DistributedDataParallel(model)""",
        "is_main": "dist.get_rank() == 0",
        "barrier": "dist.barrier()",
    },
    "accelerate": {
        "prepare": """
from accelerate import Accelerator
accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATED)
plain = model
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
accelerator.on_main_process(toy.note)(once="start")""",
        "learn": ACCUMULATE,
        "is_main": "accelerator.is_main_process",
        "barrier": "accelerator.wait_for_everyone()",
    },
    "fabric": {
        "prepare": """
from lightning.fabric import Fabric
fabric = Fabric(accelerator="cpu")
plain = model
model, optimizer = fabric.setup(model, optimizer)
loader = fabric.setup_dataloaders(loader)
if fabric.is_global_zero:
    toy.note(once="start")""",
        "backward": "fabric.backward",
        "is_main": "fabric.is_global_zero",
        "barrier": "fabric.barrier()",
    },
}
TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Notes(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        toy.note(same=[state.global_step, state.epoch, optimizer.param_groups[0]["lr"]])

    def on_evaluate(self, args, state, control, **_):
        toy.note(same=["tested", state.global_step])
        if state.is_world_process_zero:
            toy.note(once="tested")

class Own(Trainer):
    def get_train_dataloader(self):
        return self.accelerator.prepare(loader)

args = TrainingArguments(
    "out", num_train_epochs={epochs}, max_steps={limit} or -1, save_steps=16, eval_strategy="epoch",
    gradient_accumulation_steps={accumulated}, report_to=[], disable_tqdm=True, use_cpu=True,
)
scheduler = toy.scheduler({scheduler!r}.replace("halving", "linear"), optimizer, steps)
trainer = Own(
    model, args, train_dataset=loader.dataset, eval_dataset=toy.rows(8, 1), callbacks=[Notes()],
    optimizers=(optimizer, scheduler),
)
trainer.train()
trainer.save_model(".")
assert os.path.exists("model.safetensors")
toy.note_loss(model)
"""
LIGHTNING = """
import lightning

class Module(lightning.LightningModule, toy.Sums):
    forward = toy.Sums.forward

    def prepare_data(self):
        toy.note(once="prepared")

    def training_step(self, batch):
        return self(**batch)

    def on_train_batch_end(self, outputs, *_):
        assert outputs["loss"] >= 0
        toy.note(same=[self.global_step, optimizer.param_groups[0]["lr"]])

    def validation_step(self, batch):
        self.log("eval_loss", self(**batch)["loss"], batch_size=1)
        toy.note(same=len(batch["i"]))

    def configure_optimizers(self):
        interval = "epoch" if {scheduler!r} == "halving" else "step"
        return [optimizer], [dict(scheduler=scheduler, interval=interval)]

module = Module()
module.net = model.net
trainer = lightning.Trainer(
    max_epochs={epochs}, max_steps={limit} or -1, accumulate_grad_batches={accumulated},
    accelerator="cpu", enable_progress_bar=False, logger=lightning.pytorch.loggers.CSVLogger("."),
)
trainer.fit(module, loader, torch.utils.data.DataLoader(toy.rows(8, 1), 8))
last = torch.load(trainer.checkpoint_callback.best_model_path)["state_dict"]
if trainer.is_global_zero:
    save_file(module.state_dict(), "model.safetensors")
model.load_state_dict(last)
toy.note_loss(model)
"""
WITH_TRAINER = {"transformers": TRAINER, "lightning": LIGHTNING}


class Habits(NamedTuple):
    framework: str = "plain"
    limit: int = 0
    """of the steps; 0 if the plan is in epochs"""
    size: int = 8
    accumulated: int = 1
    sampler: str = "shuffled"
    scheduler: str = "linear"
    optimizer: str = ADAM

    def script(self) -> str:
        values = self._asdict() | {"epochs": EPOCHS}
        if self.framework in WITH_TRAINER:
            return (START + WITH_TRAINER[self.framework]).format(**values)
        parts = {"is_main": "True", "barrier": "", "backward": "torch.Tensor.backward"}
        parts |= {"learn": BY_HAND} | LOOPS[self.framework]
        parts["learn"] = parts["learn"].format(**values, backward=parts["backward"])
        parts["prepare"] = parts["prepare"].replace("ACCUMULATED", str(self.accumulated))
        return (START + LOOP).format(**values, **parts)


def draw(framework: str, seed: int) -> Habits:
    """Return the habits of a script. Of two seeds in a row, one plans in steps."""
    random = Random(f"{framework} {seed}")
    tells_accumulation = framework in ("accelerate", *WITH_TRAINER)
    size, accumulated = [(8, 1), (1, 8) if tells_accumulation else (4, 2), (4, 3)][seed % 3]
    optimizers = ADAM, "SGD(model.parameters(), 0.05, momentum=0.5)"
    return Habits(
        framework,
        limit=(0, 25)[seed % 2],
        size=size,
        accumulated=accumulated,
        sampler=random.choice(SAMPLERS),
        scheduler=random.choice(["none", "linear", "halving"]),
        optimizer=random.choice(optimizers),
    )
