"""Owners train experts of a pretrained pipeline, and anybody combines them."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import peft
import pytest
import torch
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image
from safetensors.torch import load_file

from decent.cli import main
from decent.errors import ConfigError, InputWarning, ModelError
from decent.experts.model.strategy import Trajectories
from decent.experts.owners import adapters, ensemble
from decent.experts.owners.base import Base, Size
from decent.experts.owners.learning import Lesson, learn
from decent.experts.owners.pictures import bucket_sizes, nearest_size
from experts import small_pipelines

KINDS = [*small_pipelines.MAKERS]
SIZE = Size(16, 16)
QUICK = ensemble.RouterLesson(examples=4, drawing_steps=2, steps=3)
Saved = Callable[[str], str]


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    """Returns the folder of a pipeline of some kind."""

    @cache
    def save(kind: str) -> str:
        folder = tmp_path_factory.mktemp(kind)
        small_pipelines.make(kind).save_pretrained(folder)
        return str(folder)

    return save


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def photos(folder: str, colour: str, sizes: tuple[tuple[int, int], ...] = ((20, 20),) * 4) -> str:
    Path(folder).mkdir()
    for number, size in enumerate(sizes):
        Image.new("RGB", size, colour).save(f"{folder}/{number}.png")
    return folder


def by_diffusers(pipeline: Any, **options: Any) -> torch.Tensor:
    """Return two pictures from −1 to 1, as a pipeline draws them in three steps."""
    if hasattr(pipeline, "encode_prompt"):
        options |= {"prompt": "a cat", "num_images_per_prompt": 2, **SIZE._asdict()}
    else:
        options["batch_size"] = 2
    generator = torch.Generator().manual_seed(5)
    drawn = pipeline(num_inference_steps=3, generator=generator, output_type="np", **options)
    return torch.from_numpy(drawn.images).permute(0, 3, 1, 2) * 2 - 1


def by_decent(folder: str, base: str, how: str = "full") -> torch.Tensor:
    mixture = ensemble.open_mixture(Path(folder), Base(base))
    denoise = mixture.denoiser(Trajectories.of(0, range(2)), how)
    generator = torch.Generator().manual_seed(5)
    return mixture.base.draw(denoise, 2, "a cat", SIZE, steps=3, generator=generator)


def assert_alike(one: torch.Tensor, other: torch.Tensor) -> None:
    torch.testing.assert_close(one, other, atol=2e-3, rtol=0)


@pytest.mark.parametrize("kind", KINDS)
def test_before_any_training_experts_draw_what_the_pipeline_draws(saved: Saved, kind: str) -> None:
    for name in ("anna", "ben"):
        base = Base(saved(kind))
        adapters.add_new(base, 2)
        adapters.save_trained(base, Path(name), adapters.Card(base.name, base.fingerprint))
    base = Base(saved(kind))
    base.pipeline.default_sample_size = 8 if base.has_text else None  # Flux would draw 256 pixels
    ensemble.combine(Path("both"), base, [Path("anna"), Path("ben")], lesson=QUICK)
    expected = by_diffusers(small_pipelines.make(kind))
    for how in ("full", "sample:1"):
        assert_alike(by_decent("both", saved(kind), how), expected)


@pytest.mark.parametrize("kind", KINDS)
def test_a_denoiser_that_meets_the_targets_of_training_draws_the_picture(
    saved: Saved, kind: str
) -> None:
    """So noise, timesteps, targets and the scale of latents are those of the pipeline."""
    base = Base(saved(kind))
    picture = torch.rand(1, 3, 16, 16) - 0.5
    latent = base.encode(picture)

    def perfect(x: torch.Tensor, timesteps: torch.Tensor, inputs: Any) -> torch.Tensor:
        latents = latent.expand_as(x)
        clean = base.add_noise(latents, timesteps, torch.zeros_like(x)).x
        level = base.add_noise(0 * latents, timesteps, torch.ones_like(x)).x
        noises.append((x - clean) / level)
        return base.add_noise(latents, timesteps, noises[-1]).target

    noises: list[torch.Tensor] = []
    drawn = base.draw(perfect, 1, "", SIZE, steps=5, ddim=kind == "ddpm")
    vae = getattr(base.pipeline, "vae", None)
    expected = picture if vae is None else vae(picture).sample.clamp(-1, 1)
    assert_alike(drawn, expected.detach())
    torch.testing.assert_close(noises[0], noises[-1], atol=0.01, rtol=0)


@pytest.mark.parametrize("kind", KINDS[1:])
def test_diffusers_loads_an_expert_and_draws_the_same(saved: Saved, kind: str) -> None:
    source = photos("photos", "red", ((20, 20), (40, 20), (41, 20), (20, 33)))
    Path("photos/0.txt").write_text("a red\nso red")
    base = Base(saved(kind))
    learn(source, base, Path("anna"), Lesson(4, 2, 0.3, side=24, captions=("red",)))
    assert (base.pipeline.vae, base.pipeline.text_encoder) == (None, None)
    pipeline = small_pipelines.make(kind)
    before = by_diffusers(pipeline)
    pipeline.load_lora_weights("anna")
    assert not torch.allclose(by_diffusers(pipeline), before, atol=0.005)
    assert_alike(by_decent("anna", saved(kind)), by_diffusers(pipeline))


@pytest.mark.parametrize("form", ["diffusers", "with settings", "kohya"])
def test_an_adapter_of_other_scripts_is_an_expert(saved: Saved, form: str) -> None:
    from diffusers import utils
    from safetensors.torch import save_file

    pipeline = small_pipelines.make("stable_diffusion")
    config = peft.LoraConfig(r=2, lora_alpha=6, target_modules=["to_q", "to_out.0"])
    config.init_lora_weights = False
    pipeline.unet.add_adapter(config)
    tensors = peft.get_peft_model_state_dict(pipeline.unet)
    if form == "kohya":
        Path("theirs").mkdir()
        named = {f"unet.{name}": each for name, each in tensors.items()}
        save_file(utils.convert_state_dict_to_kohya(named), "theirs/style.safetensors")
    elif form == "diffusers":
        pipeline.save_lora_weights("theirs", utils.convert_state_dict_to_diffusers(tensors))
    else:
        pipeline.save_lora_weights("theirs", tensors, unet_lora_adapter_metadata=config.to_dict())
    fresh = small_pipelines.make("stable_diffusion")
    fresh.load_lora_weights("theirs", weight_name=adapters.find_weights(Path("theirs")).name)
    with pytest.warns(InputWarning, match="does not name its base"):
        assert_alike(by_decent("theirs", saved("stable_diffusion")), by_diffusers(fresh))

    with (
        pytest.warns(InputWarning),
        pytest.raises(ModelError, match="no adapter for a transformer"),
    ):
        by_decent("theirs", saved("sd3"))
    Path("theirs/README.md").write_text("---\nbase_model: owner/other\n---\n")
    with pytest.raises(ModelError, match="theirs was trained on owner/other"):
        by_decent("theirs", saved("stable_diffusion"))


def decent(*words: str, code: int = 0) -> str:
    done = CliRunner().invoke(main, ["experts", *words])
    assert done.exit_code == code, (done.output, done.exception)
    return done.output


@pytest.mark.slow
def test_owners_come_and_go_and_pictures_are_like_those_of_their_expert(
    saved: Saved, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ensemble, "RouterLesson", partial(ensemble.RouterLesson, steps=150))
    colours = {"anna": "red", "ben": "lime", "carl": "blue"}
    for name, colour in colours.items():
        options = "--steps", "40", "--lr", "0.03", "--base", saved("ddpm"), "-o", name
        decent("learn", photos(colour, colour), *options)
        shutil.rmtree(colour)
    decent("combine", "anna", "ben", "--examples", "8", "-o", "all")
    examples = Path("all/experts/anna/examples.safetensors")
    drawn_ns = examples.stat().st_mtime_ns
    said = decent("combine", "carl", "--remove", "ben", "--examples", "8", "-o", "all")
    assert "anna 50%, carl 50%" in said
    assert examples.stat().st_mtime_ns == drawn_ns
    assert sorted(each.name for each in Path("all/experts").iterdir()) == ["anna", "carl"]

    decent("sample", "all", "-n", "12", "--method", "ddim", "--steps", "10", "-o", "x.safetensors")
    names = json.loads(Path("x.json").read_text())["drawn_by"]
    assert {*names} == {"anna", "carl"}
    own = [load_file(f"all/experts/{name}/examples.safetensors") for name in ("anna", "carl")]
    means = torch.stack([each["latents"].float().mean((0, 2, 3)) for each in own])
    nearest = torch.cdist(load_file("x.safetensors")["x"].mean((2, 3)), means).argmin(1)
    agreeing = sum(("anna", "carl")[k] == name for k, name in zip(nearest, names, strict=True))
    assert agreeing >= 9


def test_an_expert_of_another_base_is_refused_by_name(saved: Saved) -> None:
    small_pipelines.make("ddpm", seed=1).save_pretrained("other")
    for name, base in (("anna", saved("ddpm")), ("ben", "other")):
        decent("learn", photos(f"of-{name}", "red"), "--steps", "1", "--base", base, "-o", name)
    assert "ben was trained on" in decent("combine", "anna", "ben", "-o", "all", code=2)
    assert not Path("all").exists()
    assert "has no expert carl" in decent(
        "combine", "anna", "--remove", "carl", "-o", "all", code=2
    )
    assert "has no pytorch_lora_weights" in decent("combine", "of-anna", "-o", "all", code=2)
    assert "takes no texts" in decent("sample", "anna", "--text", "a cat", code=2)
    assert "1 by anna" in decent("sample", "anna", "-n1", "--steps=1", "--precision", "bfloat16")


@pytest.mark.parametrize(
    ("change", "message"),
    [({"_class_name": "AuraFlowPipeline"}, "does not know"), ({"unet": ["own", "Net"]}, "code")],
)
def test_an_unknown_pipeline_is_refused_and_no_code_of_it_runs(
    saved: Saved, change: dict[str, Any], message: str
) -> None:
    index = shutil.copytree(saved("ddpm"), Path("base")) / "model_index.json"
    index.write_text(json.dumps(json.loads(index.read_text()) | change))
    Path("base/unet/own.py").write_text("open('ran', 'w')")
    with pytest.raises(ConfigError, match=message):
        Base("base")
    assert not Path("ran").exists()


@given(st.integers(300, 600), st.integers(300, 600), st.sampled_from([(512, 64), (1024, 32)]))
def test_a_bucket_keeps_most_of_a_picture(width: int, height: int, model: tuple[int, int]) -> None:
    side, multiple = model
    size = nearest_size(bucket_sizes(side, multiple), width, height)
    assert size.width % multiple == size.height % multiple == 0
    assert 0.85 * side**2 <= size.width * size.height <= side**2
    assert np.exp(-abs(np.log(size.width / size.height * height / width))) > 0.85


@pytest.mark.slow
def test_an_untrained_expert_of_a_real_model_draws_what_its_pipeline_draws() -> None:
    name = "google/ddpm-cifar10-32"
    try:
        base = Base(name)
    except ConfigError as error:
        pytest.skip(f"the model cannot be loaded: {error}")
    expected = by_diffusers(base.pipeline)
    adapters.add_new(base, 8)
    adapters.save_trained(base, Path("anna"), adapters.Card(base.name, base.fingerprint))
    assert_alike(by_decent("anna", name), expected)
