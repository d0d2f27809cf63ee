"""Experts that start from models of diffusers: what is read, kept, started fresh and refused."""

import json
import shutil
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from suite.warned import recorded_warnings

from decent.cli.experts.whole_job import check_same_job
from decent.errors import ConfigError, InputWarning, ModelError
from decent.experts import open_pipeline, sample
from decent.experts.folder import partition, start, store
from decent.experts.model import settings
from decent.experts.model.pretrained import find_model, is_pretrained, read_schedule
from decent.experts.model.records import read_record
from decent.experts.owners.base import BasePipeline, PictureSize
from decent.experts.task import Expert
from decent.learning import Trainer
from experts import small_pipelines
from experts.changing import pictures, succeeds, train_here

diffusers = pytest.importorskip("diffusers")
DIT = {
    "num_layers": 1, "num_attention_heads": 2, "attention_head_dim": 4, "norm_num_groups": 2,
    "sample_size": 8, "patch_size": 2, "in_channels": 3, "num_embeds_ada_norm": 5,
}  # fmt: skip
UNET = {
    "block_out_channels": [8, 8], "down_block_types": ["DownBlock2D", "AttnDownBlock2D"],
    "up_block_types": ["AttnUpBlock2D", "UpBlock2D"], "norm_num_groups": 2, "layers_per_block": 1,
    "attention_head_dim": 4, "sample_size": 8,
}  # fmt: skip


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with small models and pipelines that diffusers has written."""
    folder = tmp_path_factory.mktemp("models")
    torch.manual_seed(0)
    dit = diffusers.DiTTransformer2DModel(**DIT)
    unet = diffusers.UNet2DModel(**UNET)
    with torch.no_grad():
        for parameter in (*dit.parameters(), *unet.parameters()):
            parameter.normal_(0, 0.1)
    dit.save_pretrained(folder / "dit")
    dit.half().save_pretrained(folder / "fp16", variant="fp16")
    unet.save_pretrained(folder / "sharded", max_shard_size="20KB")
    scheduler = diffusers.DDPMScheduler(clip_sample=False, prediction_type="v_prediction")
    unet.save_pretrained(folder / "pipeline" / "unet")
    scheduler.save_pretrained(folder / "pipeline" / "scheduler")
    diffusers.AutoencoderKL(block_out_channels=(8,), norm_num_groups=2).save_pretrained(
        folder / "vae"
    )
    return folder


def divide(folder: Path, *given: str, shape: tuple[int, ...] = (3, 8, 8)) -> list[str]:
    """Partition random images of three classes in `folder`/ensemble. Return the warnings."""
    rng = np.random.default_rng(0)
    images = rng.integers(0, 256, (48, *shape), np.uint8)
    np.savez(folder / "data.npz", x=images, labels=rng.integers(0, 3, 48))
    common = [
        f"data.source={folder / 'data.npz'}", "data.latent=none", "partition.experts=2",
        "partition.fine=4", "partition.features=pixels", "expert.steps=2", "expert.batch_size=8",
        "expert.ema=0", "expert.lr=1e-4",
    ]  # fmt: skip
    (folder / "ensemble").mkdir()
    with recorded_warnings() as found:
        partition.partition(settings.load(None, [*common, *given]), folder / "ensemble")
    return [str(each.message) for each in found if issubclass(each.category, InputWarning)]


def initial(home: Path, name: str | int) -> torch.nn.Module:
    """Return a network as it is before training."""
    return Expert(str(home), name).model()


def train(home: Path, name: str | int) -> None:
    """Train an expert for some steps, and store it."""
    task = Expert(str(home), name)
    trainer = Trainer(task, 0, 1, seed=0, batch_size=8)
    for _ in range(3):
        trainer.step()
    trainer.keep()


@pytest.mark.long
def test_a_pipeline_says_everything_about_the_network(models: Path, tmp_path: Path) -> None:
    """Without training, an expert draws what the pipeline draws from the same noise."""
    assert divide(tmp_path, f"expert.start=diffusers:{models / 'pipeline'}") == []
    home = tmp_path / "ensemble"
    assert settings.read_settings(home).expert.start == f"diffusers:{home / 'pretrained'}"
    expert = initial(home, 0).eval()
    scale = store.load_latent(home / store.LATENT).scale
    scheduler = diffusers.DDIMScheduler.from_pretrained(
        models / "pipeline" / "scheduler", timestep_spacing="trailing"
    )
    unet = diffusers.UNet2DModel.from_pretrained(models / "pipeline" / "unet")
    scheduler.set_timesteps(30)
    noise = torch.randn(2, 3, 8, 8)
    expected = noise
    with torch.no_grad():
        for step in scheduler.timesteps:  # the loop of DDIMPipeline, which is slow to import
            expected = scheduler.step(unet(expected, step).sample, step, expected).prev_sample
        own = sample(expert, noise, steps=30).x * scale
    torch.testing.assert_close(own, expected, atol=0.1, rtol=0.05)
    for name, parameter in expert.state_dict().items():
        assert torch.equal(initial(home, 1).state_dict()[name], parameter)


def test_a_repeated_job_keeps_its_pretrained_model(models: Path, tmp_path: Path) -> None:
    divide(tmp_path, f"expert.start={models / 'sharded'}")
    home = tmp_path / "ensemble"
    job = shutil.copy(home / settings.FILE, tmp_path / "job.toml")
    for steps, source in enumerate([job, home / settings.FILE], start=3):
        check_same_job(home, str(source), [f"sampling.steps={steps}"])
    with pytest.raises(ConfigError, match=r"expert\.start = '.*sharded', not '.*dit'"):
        check_same_job(home, str(job), [f"expert.start={models / 'dit'}"])
    moved = home.rename(tmp_path / "moved")
    assert settings.read_settings(moved).expert.start == f"diffusers:{moved / 'pretrained'}"


def weights_by_name(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the tensors of the model inside an expert, by the names that diffusers uses."""
    return {name.removeprefix("model."): each for name, each in module.state_dict().items()}


@pytest.mark.parametrize("model", ["dit", "fp16"])
def test_layers_that_do_not_fit_start_fresh(models: Path, tmp_path: Path, model: str) -> None:
    """Here the data have another number of channels, other classes and another size."""
    told = divide(
        tmp_path, f"expert.start={models / model}", "data.conditional=true", shape=(1, 4, 4)
    )
    assert any("pos_embed.proj" in each and "proj_out_2" in each for each in told)
    assert any("scheduler_config.json" in each for each in told)
    assert not any("expert.lr" in each for each in told)
    theirs = diffusers.DiTTransformer2DModel.from_pretrained(models / "dit").state_dict()
    made = [weights_by_name(initial(tmp_path / "ensemble", k)) for k in (0, 1)]
    assert all(torch.equal(made[0][name], made[1][name]) for name in made[0])
    changed = {name for name in theirs if made[0][name].shape != theirs[name].shape}
    labels = "transformer_blocks.0.norm1.emb.class_embedder.embedding_table.weight"
    assert changed == {"pos_embed.proj.weight", "proj_out_2.weight", "proj_out_2.bias", labels}
    for name, tensor in theirs.items():
        if name not in changed:
            torch.testing.assert_close(made[0][name], tensor, atol=1e-3, rtol=1e-2)
    assert made[0][labels].shape == (4, 8)
    torch.testing.assert_close(
        made[0][labels], theirs[labels][-1:].expand(4, 8), atol=1e-3, rtol=1e-2
    )


def test_new_classes_start_as_no_class(models: Path, tmp_path: Path) -> None:
    """The model of the pipeline knows no classes, so labels have no effect before training."""
    divide(tmp_path, f"expert.start={models / 'pipeline'}", "data.conditional=true")
    expert = initial(tmp_path / "ensemble", 1).eval()
    x, t = torch.randn(4, 3, 8, 8), torch.rand(4)
    with torch.no_grad():
        torch.testing.assert_close(expert(x, t, torch.tensor([0, 1, 2, -1])), expert(x, t))


def test_adapters_are_stored_without_the_model_below(models: Path, tmp_path: Path) -> None:
    pytest.importorskip("peft")
    divide(tmp_path, f"expert.start=diffusers:{models / 'sharded'}", "expert.lora=2")
    home = tmp_path / "ensemble"
    before = initial(home, 0)
    train(home, 0)
    train(home, 1)
    stored = store.load_state(home / "expert_0" / store.WEIGHTS)
    assert stored
    assert all("lora_" in name for name in stored)
    records = [read_record(home / store.expert_name(k)) for k in (0, 1)]
    assert records[0].base == records[1].base != ""
    x, t = torch.randn(3, 3, 8, 8), torch.rand(3)
    experts = [store.load(home / store.expert_name(k))[0] for k in (0, 1)]
    with torch.no_grad():
        answers = [expert(x, t) for expert in (before.eval(), *experts)]
        assert not torch.allclose(answers[0], answers[1])
        assert not torch.allclose(answers[1], answers[2])
        for expert, answer in zip(open_pipeline(home).experts, answers[1:], strict=True):
            torch.testing.assert_close(expert(x, t), answer)
    first, second = (dict(expert.named_parameters()) for expert in open_pipeline(home).experts)
    shared = {name for name in first if first[name].data_ptr() == second[name].data_ptr()}
    assert shared == first.keys() - stored.keys()
    copied = tmp_path / "copied"
    shutil.copytree(home / "expert_0", copied / "expert_0")
    with pytest.raises(ModelError, match="Copy the folder pretrained"):
        store.load(copied / "expert_0")
    shutil.copytree(home / "pretrained", copied / "pretrained")
    with torch.no_grad():
        torch.testing.assert_close(store.load(copied / "expert_0")[0](x, t), answers[1])


@pytest.mark.long(unless=["0"])
@pytest.mark.parametrize("rank", [0, 2])
def test_a_common_model_may_follow_a_pretrained_one(
    models: Path, tmp_path: Path, rank: int
) -> None:
    pytest.importorskip("peft")
    start = f"expert.start=diffusers:{models / 'pipeline'}"
    divide(tmp_path, start, f"expert.lora={rank}", "common.steps=3")
    home = tmp_path / "ensemble"
    train(home, "common")
    common = store.load(home / "common")[0]
    expert = initial(home, 0)
    torch.testing.assert_close(expert.state_dict(), common.state_dict(), rtol=0, atol=0)
    assert all(each.requires_grad for each in expert.parameters()) == (rank == 0)


@pytest.mark.long
@pytest.mark.parametrize("keys", [["expert.lora=2"], ["data.conditional=true"], ["common.steps=3"]])
def test_experts_of_a_pretrained_model_get_another(
    models: Path, tmp_path: Path, keys: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("peft")
    monkeypatch.setattr(import_module("decent.cli.experts"), "_train_networks", train_here)
    monkeypatch.setattr("decent.experts.task.DRAWN_PER_EXPERT", 2)
    divide(tmp_path, f"expert.start=diffusers:{models / 'dit'}", *keys)
    home = tmp_path / "ensemble"
    train_here(home, ["common"] * ("common.steps=3" in keys) + ["expert_0", "expert_1", "router"])
    succeeds("add", home, pictures(tmp_path / "bags", 100))
    pipeline = open_pipeline(home)
    assert pipeline.records["expert_2"].base == pipeline.records["expert_0"].base
    label = ["--label", "all"] if pipeline.labels else []
    succeeds("sample", home, "-n", "4", "--steps", "2", *label, "-o", tmp_path / "out.png")


TEXT_MODELS = [
    ("SD3Transformer2DModel", ["joint_attention_dim", "pooled_projection_dim"], {
        "num_layers": 1, "num_attention_heads": 2, "attention_head_dim": 4,
        "caption_projection_dim": 8, "pos_embed_max_size": 8, "in_channels": 4, "out_channels": 4,
    }, ["context_embedder", "time_text_embed.text_embedder.linear_1"]),
    ("PixArtTransformer2DModel", ["caption_channels"], {
        "num_layers": 1, "num_attention_heads": 2, "attention_head_dim": 4, "norm_num_groups": 2,
        "cross_attention_dim": 8, "sample_size": 8,
    }, ["caption_projection.linear_1"]),
]  # fmt: skip


@pytest.mark.parametrize(("model", "keys", "config", "layers"), TEXT_MODELS)
def test_captions_of_another_size_need_other_layers(
    tmp_path: Path, model: str, keys: list[str], config: dict[str, Any], layers: list[str]
) -> None:
    made = getattr(diffusers, model)(**config, **dict.fromkeys(keys, 6))
    made.save_pretrained(tmp_path / "model")
    table = settings.TrainingTable(start=f"diffusers:{tmp_path / 'model'}")
    for width, expected in ((6, []), (5, layers)):
        text = {"tokens": 3, "width": width, "pooled": 0}
        record = start.describe_network(table, (4, 8, 8), 0, None, {"text": text})
        network = record.build()
        assert start.layers_without_weights(network, table.start) == expected
        answer = network(torch.zeros(2, 4, 8, 8), torch.rand(2), torch.randn(2, 4, width))
        assert answer.shape == (2, 4, 8, 8)


def spoil(folder: Path, models: Path, how: str) -> str:
    """Write a folder that is no start of an expert, and return its path."""
    folder.mkdir()
    config = folder / "config.json"
    if how == "empty":
        return str(folder)
    if how == "adapters":
        (folder / "pytorch_lora_weights.safetensors").touch()
    elif how == "transformers":
        config.write_text(json.dumps({"model_type": "clip"}))
    elif how == "unknown class":
        config.write_text(json.dumps({"_class_name": "Nothing2DModel"}))
    elif how == "no weights":
        shutil.copy(models / "dit" / "config.json", config)
    elif how == "file":
        config = folder / "model.safetensors"
        config.touch()
        return str(config)
    elif how == "other scheduler":
        shutil.copytree(models / "dit", folder, dirs_exist_ok=True)
        scheduler = {"_class_name": "ScoreSdeVeScheduler"}
        (folder / "scheduler_config.json").write_text(json.dumps(scheduler))
    return str(folder)


@pytest.mark.parametrize(
    ("how", "said"),
    [
        ("empty", "no model of diffusers.*save_pretrained"),
        ("adapters", "only adapters.*fuse_lora"),
        ("transformers", "no model of diffusers"),
        ("unknown class", "no model 'Nothing2DModel'"),
        ("no weights", "no complete weights"),
        ("file", "is a file.*from_single_file"),
        ("other scheduler", "ScoreSdeVeScheduler.*not supported"),
    ],
)
def test_other_folders_are_refused(models: Path, tmp_path: Path, how: str, said: str) -> None:
    path = spoil(tmp_path / "other", models, how)
    with pytest.raises((ConfigError, ModelError), match=said):
        divide(tmp_path, f"expert.start=diffusers:{path}")


def test_settings_that_do_not_go_with_a_pretrained_model(models: Path, tmp_path: Path) -> None:
    vae, dit = f"diffusers:{models / 'vae'}", f"diffusers:{models / 'dit'}"
    for number, (given, said) in enumerate(
        [
            ([f"expert.start={vae}"], "AutoencoderKL.*data.latent"),
            (["expert.start=diffusers:nowhere"], "no such folder"),
            ([f"router.start={dit}"], "cannot be a router"),
            (["expert.lora=4"], "expert.start"),
            ([f"expert.start={dit}", "expert.network=dit"], "leave out expert.network|Leave out"),
            ([f"expert.start={dit}", "data.latent=pca:8"], "data.latent"),
        ]
    ):
        folder = tmp_path / str(number)
        folder.mkdir()
        with pytest.raises((ConfigError, ModelError), match=said):
            divide(folder, *given)


def test_a_scheduler_says_what_the_model_predicts(models: Path, tmp_path: Path) -> None:
    for made, expected in (
        (diffusers.FlowMatchEulerDiscreteScheduler(shift=3), {}),
        (diffusers.DDIMScheduler(), {"clip_sample": True}),
        (diffusers.EulerDiscreteScheduler(beta_end=0.01), {"clip_sample": False, "beta_end": 0.01}),
        (diffusers.DPMSolverMultistepScheduler(use_flow_sigmas=True), {}),
    ):
        folder = tmp_path / type(made).__name__
        shutil.copytree(models / "dit", folder)
        made.save_pretrained(folder)
        assert read_schedule(find_model(str(folder))) == expected
        assert is_pretrained(str(folder))
    assert not is_pretrained("")
    assert not is_pretrained(str(tmp_path))


@pytest.mark.parametrize("kind", ["AuraFlow", "Lumina2", "Flux"])
def test_models_with_other_conventions_are_refused(tmp_path: Path, kind: str) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"_class_name": f"{kind}Transformer2DModel"}))
    with pytest.raises(ConfigError, match="does not know"):
        find_model(f"diffusers:{tmp_path}")


@pytest.mark.long(unless=["sd3"])
@pytest.mark.parametrize("kind", ["stable_diffusion", "sd3"])
def test_an_expert_has_the_shift_and_the_empty_caption_of_its_pipeline(
    tmp_path: Path, kind: str
) -> None:
    pipeline = small_pipelines.make(kind)
    pipeline.save_pretrained(tmp_path / "base")
    images = np.random.default_rng(0).integers(0, 256, (8, 3, 16, 16), np.uint8)
    np.savez(tmp_path / "data.npz", x=images, texts=np.array(["a cat"] * 8))
    given = [
        f"data.source={tmp_path / 'data.npz'}", f"data.latent=diffusers:{tmp_path / 'base/vae'}",
        f"data.text=diffusers:{tmp_path / 'base'}", f"expert.start=diffusers:{tmp_path / 'base'}",
        "partition.experts=1", "partition.method=random", "expert.lora=2", "expert.steps=1",
        "expert.batch_size=2", "expert.lr=1e-9",
    ]  # fmt: skip
    home = tmp_path / "ensemble"
    home.mkdir()
    partition.partition(settings.load(None, given), home)
    train(home, 0)
    opened = open_pipeline(home)
    assert opened.settings.sampling.shift == pipeline.scheduler.config.get("shift", 1)

    seen = []
    model = opened.experts[0].model  # type: ignore[union-attr]
    model.register_forward_pre_hook(lambda _, __, given: seen.append(given), with_kwargs=True)
    opened.experts[0](torch.randn(1, 4, 8, 8), torch.tensor([0.5]), None)
    expected = BasePipeline(str(tmp_path / "base")).conditioning_inputs("", PictureSize(16, 16))[
        "encoder_hidden_states"
    ]
    torch.testing.assert_close(seen[0]["encoder_hidden_states"], expected, atol=0.01, rtol=0)
