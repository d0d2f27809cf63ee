"""Generated scripts with frameworks do with several workers what they do alone.

`EXAMPLES=12 pytest tests/attached/test_frameworks.py` tries so many for each framework.
"""

import os
import shutil

import pytest
from real.runs import Project

from attached.compare import LONG_STEPS, Comparison
from attached.scripts import Habits, draw
from attached.test_loops import KILLED, changed, press_ctrl_c_at

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("preloaded")]
SEEDS = range(1, int(os.environ.get("EXAMPLES", 3)))
"""the test of a freed model has the seed 0"""
TRAINERS = "accelerate", "transformers", "lightning"


@pytest.mark.long(unless=["fabric-0", "accelerate-1", "transformers-1", "lightning-1"])
@pytest.mark.parametrize(
    ("framework", "seed"), [("fabric", 0), *((each, seed) for each in TRAINERS for seed in SEEDS)]
)
def test_a_generated_script(project: Project, framework: str, seed: int) -> None:
    both = Comparison(project, LONG_STEPS + draw(framework, seed).script())
    run = both.check_same_job(2)
    both.check_divided(2)
    both.check_saved_is_merged()
    assert run.summary["notices"] == []


FREED = """
import gc, weakref
kept = [*map(weakref.ref, (optimizer, model.net.weight, model.base.untyped_storage()))]
for name in "model plain module trainer optimizer scheduler accelerator last".split():
    globals().pop(name, None)
gc.collect()
toy.note(freed=[each() is None for each in kept])
"""


@pytest.mark.long(unless=["plain"])
@pytest.mark.parametrize("framework", ["plain", *TRAINERS])
def test_a_script_ends_within_an_epoch_and_frees_its_model(
    project: Project, framework: str
) -> None:
    base = "toy.Sums()\nmodel.base = torch.nn.Parameter(torch.ones(9), requires_grad=False)"
    script = changed(draw(framework, 0)._replace(limit=40).script(), "toy.Sums()", base)
    both = Comparison(project, script.replace("dict(last)", "dict(last, False)") + FREED)
    run = both.check_same_job(2)
    both.check_divided(2)
    both.check_saved_is_merged()
    assert run.summary["notices"] == []
    assert both.together.noted("freed") == [[True] * 3] * 2


def test_a_slow_start_and_a_slow_checkpoint_lose_no_samples(project: Project) -> None:
    """The other worker gets ahead of the main process, which is slow to save."""
    script = changed(
        Habits("accelerate", limit=30).script(),
        *("step += 1", "step += 1; toy.time.sleep(step == 1)"),
        *("os.makedirs(", "toy.time.sleep(0.5); os.makedirs("),
    )
    both = Comparison(project, script)
    both.check_same_job(2)
    both.check_divided(2)


def test_a_trigger_of_the_main_process_ends_all_workers(project: Project) -> None:
    script = changed(
        Habits("accelerate").script(),
        "\n    if step == steps:",
        "\n    if epoch == 1 and accelerator.is_main_process:\n        accelerator.set_trigger()"
        "\n    if accelerator.check_trigger():",
    )
    both = Comparison(project, script)
    assert both.check_same_job(2).summary["notices"] == []
    both.check_saved_is_merged()


@pytest.mark.long
def test_a_barrier_waits_for_a_main_process_with_other_data(project: Project) -> None:
    """After the barrier, the script expects the file that the main process writes."""
    slow_save = 'toy.time.sleep(1); os.replace("model.tmp"'
    script = changed(Habits("fabric").script(), 'os.replace("model.tmp"', slow_save)
    Comparison(project, script).run_together(2, "work.data=private").check_merged([0, 1])


@pytest.mark.long(unless=["transformers"])
@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_a_stopped_trainer_resumes(project: Project, framework: str) -> None:
    both = Comparison(project, press_ctrl_c_at(20) + Habits(framework, accumulated=1).script())
    both.run_alone()
    both.stop_and_resume(2)
    assert both.together.read().total() < 1.2 * both.alone.read().total()
    assert both.together.noted("same", 0)[-10:] == both.alone.noted("same")[-10:]
    both.check_loss()  # Lightning begins another folder of logs, as after any new start
    both.check_saved_is_merged()


def test_a_trainer_ends_with_its_best_checkpoint(project: Project) -> None:
    script = changed(
        Habits("transformers", scheduler="none").script(),
        *("save_steps=16", 'save_strategy="epoch", load_best_model_at_end=True'),
        *("toy.rows(8, 1)", '[row | {"labels": -row["labels"]} for row in toy.rows(8, 1)]'),
        *("[Notes()]", "[Notes(), __import__('transformers').EarlyStoppingCallback(1)]"),
        *("lr=0.1", "lr=0.01"),
        *("toy.note_loss", "toy.note(same=trainer.state.best_model_checkpoint)\ntoy.note_loss"),
    )
    both = Comparison(project, script)
    both.check_same_job(2)
    assert both.alone.noted("same")[-1] == "out/checkpoint-15"
    assert len({*both.together.noted("loss")}) == 1


LATE_REPORT = """
import time
from decent.runtime.training_process.progress import RunProgress
connect = RunProgress.connect
RunProgress.connect = lambda *given, **named: (time.sleep(0.7), connect(*given, **named))
"""


def test_a_trainers_checkpoint_is_enough_at_one_worker(project: Project) -> None:
    """That is not worker 0, and a single process has written it. Its first report is late."""
    resume = 'trainer.train("../../stored" if toy.ME else None)'
    script = Habits("transformers", optimizer="Adam(model.parameters(), 0.03)").script()
    both = Comparison(project, LATE_REPORT + changed(script, "trainer.train()", resume))
    both.run_alone()
    shutil.copytree(both.alone.folder / "out/checkpoint-32", project.folder / "stored")
    both.run_together(2).check_merged([0, 1])
    assert both.together.read().total() < 0.5 * both.alone.read().total()
    assert max(both.together.noted("loss")) < 2 * both.alone.noted("loss")[0]


@pytest.mark.long(unless=["transformers"])
@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_trainers_in_pairs_save_the_merged_model(project: Project, framework: str) -> None:
    both = Comparison(project, Habits(framework).script())
    both.run_together(2, "averaging=pairs").check_merged([0, 1])
    assert both.together.read(0).keys() | both.together.read(1).keys() == {*range(120)}
    both.check_saved_is_merged()


@pytest.mark.long
def test_a_trainer_goes_on_without_a_killed_worker(project: Project) -> None:
    both = Comparison(project, KILLED + Habits("transformers", size=1, accumulated=8).script())
    both.run_alone()
    both.run_together(2, may_die=[1]).check_merged([0], failed=[1])
    both.check_same_result()


AGAIN = {
    "a second train()": changed(
        Habits(
            "transformers", scheduler="none", optimizer="SGD(model.parameters(), 0.05)"
        ).script(),
        *("trainer.train()", "trainer.train()\ntrainer.train()"),
    ),
    "Lightning's search for a rate": changed(
        Habits("lightning", scheduler="none", sampler="in order").script(),
        "trainer.fit(",
        "module.lr = 0.1\ntuner = lightning.pytorch.tuner.Tuner(trainer)\n"
        "tuner.lr_find(module, loader, num_training=12, update_attr=False)\n"
        "optimizer.param_groups[0]['lr'] = 0.1\ntrainer.fit(",
    ),
}


@pytest.mark.long(unless=["Lightning's search for a rate"])
@pytest.mark.parametrize("habit", AGAIN)
def test_a_trainer_that_trains_twice(project: Project, habit: str) -> None:
    both = Comparison(project, AGAIN[habit])
    both.run_alone()
    both.run_together(2).check_merged([0, 1])
    both.check_same_result()
    assert both.together.noted("same", 1) == both.alone.noted("same")
    assert 8 in both.together.last_batch_sizes(0, 1)
    both.check_saved_is_merged()


KERAS = """
import os
os.environ["KERAS_BACKEND"] = "torch"
import keras, numpy, toy, torch

class Notes(keras.layers.Layer):
    def call(self, values, training=False):
        if training and values.device.type == "cpu":
            toy.note(read=values[:, 0].long().tolist(), noise=torch.rand(()).item())
            toy.pause(0.002 * len(values))
        return values[:, 1:]

keras.utils.set_random_seed(0)
x = numpy.float32([[row["i"], *row["x"]] for row in toy.rows()])
y = x[:, 1:].sum(1, keepdims=True)
model = keras.Sequential([keras.Input((5,)), Notes(), keras.layers.Dense(1)])
model.compile(keras.optimizers.Adam(0.05), "mse")
saves = keras.callbacks.ModelCheckpoint("epoch-{epoch}.keras")
model.fit(x, y, batch_size=8, epochs=8, verbose=0, callbacks=[saves])
toy.note(same=int(model.optimizer.iterations), loss=model.evaluate(x, y, verbose=0))
"""


@pytest.mark.long
def test_keras_with_an_optimizer_of_its_own(project: Project) -> None:
    both = Comparison(project, KERAS)
    both.check_same_job(2)
    both.check_divided(2)
    assert len({*both.together.noted("loss")}) == 1


def test_a_keras_schedule_goes_on_in_steps_of_which_a_worker_has_no_part(project: Project) -> None:
    script = changed(KERAS, "0.002 * len(values)", "0.002 * len(values) + 0.03 * toy.ME")
    script = changed(script, "Adam(0.05)", "Adam(keras.optimizers.schedules.CosineDecay(0.1, 150))")
    both = Comparison(project, script + "toy.note(same=float(model.optimizer.learning_rate))")
    run = both.check_same_job(2)
    assert "worker 1 had no part of the last steps" in str(run.summary["notices"])


EVALUATES_EACH_EPOCH = """
import torch, transformers as hf

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        if self.training and trainer.state.epoch >= 1:
            print("SIZE", len(x))
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

torch.manual_seed(0)
data = [{"x": each, "labels": each.sum()} for each in torch.randn(16, 4)]
options = dict(num_train_epochs=2, eval_strategy="epoch", save_strategy="no", report_to="none")
trainer = hf.Trainer(Model(4, 1), hf.TrainingArguments("out", **options), None, data, data)
trainer.train()
"""


def test_a_trainer_divides_the_first_batches_after_an_evaluation(project: Project) -> None:
    log = project.launch(EVALUATES_EACH_EPOCH, 2).log(0)
    assert (log.count("SIZE 4"), log.count("SIZE 8")) == (2, 0)
