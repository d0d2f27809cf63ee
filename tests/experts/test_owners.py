"""Owners train experts of a pretrained pipeline, and anybody combines them."""

import json
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from io import BytesIO
from itertools import count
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
from safetensors.torch import load_file, save_file
from suite.warned import recorded_warnings

from decent.cli import main
from decent.errors import ConfigError, InputWarning, ModelError
from decent.experts.model.strategy import Trajectories
from decent.experts.output.picture_grid import grid_as_png
from decent.experts.owners import adapters, ensemble, snapshots, unfinished
from decent.experts.owners.base import BasePipeline, PictureSize, join_inputs
from decent.experts.owners.learning import LoraTrainingOptions, train_lora_expert
from decent.experts.owners.mixture import Mixture, adapter_name
from decent.experts.owners.pictures import bucket_sizes, nearest_size, read_pictures
from decent.system import files
from experts import small_pipelines

WITH_TEXT = ["stable_diffusion", "xl", "sd3", "flux"]
KINDS = ["ddpm", *WITH_TEXT]
PAGE = Path(__file__).resolve().parents[2] / "docs/owners.md"
SIZE = PictureSize(16, 16)
QUICK = ensemble.RouterTrainingOptions(examples=4, drawing_steps=2, steps=3)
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
    mixture = ensemble.open_mixture(Path(folder), BasePipeline(base))
    denoise = mixture.denoiser(Trajectories.of(0, range(2)), how)
    generator = torch.Generator().manual_seed(5)
    return mixture.base.draw(denoise, 2, "a cat", SIZE, steps=3, generator=generator)


def assert_alike(one: torch.Tensor, other: torch.Tensor) -> None:
    torch.testing.assert_close(one, other, atol=2e-3, rtol=0)


@pytest.mark.long(unless=["sd3"])
@pytest.mark.parametrize("kind", KINDS)
def test_before_any_training_experts_draw_what_the_pipeline_draws(saved: Saved, kind: str) -> None:
    for name in ("anna", "ben"):
        base = BasePipeline(saved(kind))
        adapters.add_new_adapter(base, 2)
        adapters.save_trained_adapter(
            base, Path(name), adapters.ExpertCard(base.name, base.fingerprint)
        )
    base = BasePipeline(saved(kind))
    base.pipeline.default_sample_size = 8 if base.has_text else None  # Flux would draw 256 pixels
    ensemble.combine_experts(Path("both"), base, [Path("anna"), Path("ben")], lesson=QUICK)
    expected = by_diffusers(small_pipelines.make(kind))
    for how in ("full", "sample:1"):
        assert_alike(by_decent("both", saved(kind), how), expected)


@pytest.mark.parametrize("kind", KINDS)
def test_a_denoiser_that_meets_the_targets_of_training_draws_the_picture(
    saved: Saved, kind: str
) -> None:
    """So noise, timesteps, targets and the scale of latents are those of the pipeline."""
    base = BasePipeline(saved(kind))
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


@pytest.mark.long(unless=["ddpm"])
@pytest.mark.parametrize("kind", ["ddpm", "ddim", "stable_diffusion", "xl", "sd3_with_t5", "flux"])
def test_the_lines_of_the_page_load_an_expert_that_draws_the_same(saved: Saved, kind: str) -> None:
    source = photos("photos", "red", ((20, 20), (40, 20), (41, 20), (20, 33)))
    Path("photos/0.txt").write_text("a red\nso red")
    base = BasePipeline(saved(kind))
    lr = 0.3 if base.has_text else 0.03
    train_lora_expert(
        source, base, Path("anna"), LoraTrainingOptions(4, 2, lr, side=24, captions=("red",))
    )
    assert {*map(base.pipeline.components.get, ("vae", "text_encoder"))} == {None}
    with_text, without_text = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.S)
    names: dict[str, Any] = {"base": saved(kind)}
    exec(with_text if base.has_text else without_text, names)
    drawn = by_diffusers(names["pipeline"])
    assert not torch.allclose(drawn, by_diffusers(small_pipelines.make(kind)), atol=0.005)
    assert_alike(by_decent("anna", saved(kind)), drawn)
    if base.has_text:
        assert_comfyui_has_the_same_adapter(kind, drawn)


def assert_comfyui_has_the_same_adapter(kind: str, drawn: torch.Tensor) -> None:
    """Check that anna's second file has names that ComfyUI reads, and the same effect."""
    tensors = load_file("anna/comfyui/anna.safetensors")
    pipeline = small_pipelines.make(kind)
    form = r"transformer\.[\w.]+\.lora_[AB]\.weight"
    if hasattr(pipeline, "unet"):
        form = r"lora_unet_\w+\.(alpha|lora_(up|down)\.weight)"
    assert all(re.fullmatch(form, name) for name in tensors)
    pipeline.load_lora_weights(tensors)
    assert_alike(by_diffusers(pipeline), drawn)


@pytest.mark.long(unless=["kohya"])
@pytest.mark.parametrize("form", ["diffusers", "with settings", "DoRA", "kohya"])
def test_an_adapter_of_other_scripts_is_an_expert(saved: Saved, form: str) -> None:
    from diffusers import utils

    pipeline = small_pipelines.make("stable_diffusion")
    config = peft.LoraConfig(r=2, lora_alpha=6, target_modules=["to_q", "to_out.0"])
    config.init_lora_weights = False
    config.use_dora = form == "DoRA"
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


@pytest.mark.long(unless=["stable_diffusion-layers0-outputs", "stable_diffusion-layers0-inputs"])
@pytest.mark.filterwarnings("ignore:.*does not name its base")
@pytest.mark.parametrize("axis", [0, 1], ids=["outputs", "inputs"])
@pytest.mark.parametrize(
    ("kind", "layers"),
    [
        ("stable_diffusion", {"mid_block.attentions.0.proj_in", "mid_block.resnets.0.conv1"}),
        ("stable_diffusion", {"mid_block.attentions.0.transformer_blocks.0.attn2.to_out.0"}),
        ("xl", {"mid_block.attentions.0.transformer_blocks.0.attn1.to_v"}),
    ],
)
def test_a_dora_of_kohya_draws_what_its_merged_weights_draw(
    saved: Saved, kind: str, layers: set[str], axis: int
) -> None:
    pipeline = small_pipelines.make(kind)
    before = by_diffusers(pipeline)
    tensors = {}
    for layer in layers:
        weight = pipeline.unet.get_submodule(layer).weight.data
        down = torch.randn(2, *weight.shape[1:]) / 4
        up = torch.randn(len(weight), 2, *[1] * (weight.dim() - 2))
        weight += (up.flatten(1) @ down.flatten(1)).view(weight.shape) / 2
        others = [each for each in range(weight.dim()) if each != axis]
        norms = torch.linalg.vector_norm(weight, dim=others, keepdim=True)
        scale = 1 + 4 * torch.rand_like(norms)
        weight *= scale / norms
        own = {"lora_down.weight": down, "lora_up.weight": up, "alpha": torch.tensor(1.0)}
        name = f"lora_unet_{layer.replace('.', '_')}"
        tensors |= {f"{name}.{k}": each for k, each in (own | {"dora_scale": scale}).items()}
    Path("theirs").mkdir()
    save_file(tensors, "theirs/style.safetensors")
    assert not torch.allclose(by_diffusers(pipeline), before, atol=0.005)
    assert_alike(by_decent("theirs", saved(kind)), by_diffusers(pipeline))


@pytest.mark.long(unless=["sd3"])
@pytest.mark.parametrize("kind", KINDS)
def test_an_expert_of_a_base_in_4_bits_fits_the_whole_base(
    saved: Saved, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: True)  # on any processor
    base = BasePipeline(saved(kind), precision="4bit")
    assert torch.uint8 in {each.dtype for each in base.denoiser.parameters()}
    train_lora_expert(
        photos("photos", "red"), base, Path("anna"), LoraTrainingOptions(3, 2, 0.1, side=16)
    )
    mixtures = [
        ensemble.open_mixture(Path("anna"), BasePipeline(saved(kind), precision=precision))
        for precision in ("4bit", "float32")
    ]
    x = mixtures[1].base.encode(torch.rand(1, 3, 16, 16))
    inputs = mixtures[1].base.conditioning_inputs("a cat", SIZE)
    with torch.no_grad():
        small, whole = (each.denoise_with(0, x, torch.tensor([500.0]), inputs) for each in mixtures)
    assert (small - whole).norm() < 0.2 * whole.norm()


def test_float16_learns_what_float32_learns_from_tiny_gradients(saved: Saved) -> None:
    """The loss of large pictures is divided by as much as it is here by the size of a batch."""
    source = photos("photos", "red")
    learned = []
    for precision in ("float32", "float16"):
        base = BasePipeline(saved("ddpm"), precision=precision)
        train_lora_expert(
            source, base, Path(precision), LoraTrainingOptions(steps=3, batch_size=4096)
        )
        tensors = load_file(Path(precision, adapters.WEIGHTS))
        learned.append(torch.cat([each.flatten() for k, each in tensors.items() if "_B" in k]))
    assert (learned[1] - learned[0]).norm() < 0.1 * learned[0].norm()


def test_the_base_may_be_one_file(saved: Saved) -> None:
    shutil.copytree(saved("flux"), "tuned")
    pipeline = small_pipelines.make("flux")
    pipeline.transformer = small_pipelines.make("flux", seed=1).transformer
    save_file(pipeline.transformer.state_dict(), "tuned.safetensors")
    base = BasePipeline("tuned.safetensors")
    adapters.add_new_adapter(base, 2)
    adapters.save_trained_adapter(
        base, Path("anna"), adapters.ExpertCard(base.name, base.fingerprint)
    )
    assert_alike(by_decent("anna", ensemble.name_of_base(Path("anna"))), by_diffusers(pipeline))

    for name, message in {"a.ckpt": "opens no pickles", "a.safetensors": "Download it"}.items():
        Path(name).write_text("<html>")
        with pytest.raises(ConfigError, match=message):
            BasePipeline(name)


@pytest.mark.long(unless=["L-1"])
@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("mode", ["L", "RGB"])
def test_pictures_and_models_may_be_grey(channels: int, mode: str) -> None:
    pipeline = small_pipelines.make("ddpm")
    config = dict(pipeline.unet.config, in_channels=channels, out_channels=channels)
    config["_use_default_values"] = []
    type(pipeline)(pipeline.unet.from_config(config), pipeline.scheduler).save_pretrained("base")
    picture = Image.new("RGB", (16, 16), "blue").convert(mode)
    Path("photos").mkdir()
    picture.save("photos/0.png")
    [bucket] = read_pictures("photos", BasePipeline("base"), 16, "", lambda *_, **__: None)
    expected = np.atleast_1d(picture.convert("L" if channels == 1 else "RGB").getpixel((0, 0)))
    np.testing.assert_allclose(bucket.latents[0][:, 0, 0], expected / 127.5 - 1, atol=0.01)
    decent("learn", "photos", "--base", "base", "-o", "anna", "--steps", "1")
    for out in ("grid.png", "drawn/"):
        decent("sample", "anna", "-n", "2", "--steps", "2", "-o", out)
    assert Image.open(next(Path("drawn").glob("*.png"))).size == (16, 16)


def test_removed_and_replaced_experts_are_kept(saved: Saved) -> None:
    def combine(added: list[str], removed: list[str]) -> None:
        for name in added:
            base = BasePipeline(saved("ddpm"))
            adapters.add_new_adapter(base, 2)
            adapters.save_trained_adapter(base, Path(name), adapters.ExpertCard(base.name))
            written.add((name, Path(name, adapters.WEIGHTS).read_bytes()))
        base = BasePipeline(saved("ddpm"))
        ensemble.combine_experts(Path("all"), base, [*map(Path, added)], removed, QUICK)

    written: set[tuple[str, bytes]] = set()
    combine(["anna"], [])
    combine(["anna"], [])
    combine(["ben"], ["anna"])
    found = [*Path("all").rglob(adapters.WEIGHTS)]
    assert {(file.parent.name, file.read_bytes()) for file in found} == written
    assert len(found) == len(written) == 3


@pytest.mark.long
def test_an_interrupted_combine_leaves_the_old_ensemble_or_the_new_one(saved: Saved) -> None:
    def write_expert(name: str, pictures: int) -> Path:
        base = BasePipeline(saved("ddpm"))
        adapters.add_new_adapter(base, 2)
        adapters.save_trained_adapter(
            base, Path(name), adapters.ExpertCard(base.name, base.fingerprint, pictures)
        )
        return Path(name)

    def failing_at(number: int, calls: list[object], function: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> Any:
            calls.append(function)
            if len(calls) >= number:  # nothing more happens, as after a loss of power
                raise KeyboardInterrupt
            return function(*arguments, **options)

        return call

    old = [write_expert("anna", 1), write_expert("ben", 1)]
    ensemble.combine_experts(Path("old"), BasePipeline(saved("ddpm")), old, lesson=QUICK)
    new = [write_expert("anna", 3), write_expert("carl", 1)]
    found = []
    for number in count(1):
        folder = Path(shutil.copytree("old", f"try-{number}"))
        calls: list[object] = []
        with pytest.MonkeyPatch.context() as patch, suppress(KeyboardInterrupt):
            for module, name in ((files, "replace"), (shutil, "rmtree")):
                patch.setattr(module, name, failing_at(number, calls, getattr(module, name)))
            ensemble.combine_experts(folder, BasePipeline(saved("ddpm")), new, ["ben"], QUICK)
        mixture = ensemble.open_mixture(folder, BasePipeline(saved("ddpm")))
        found.append((*mixture.names, *mixture.shares.tolist()))
        if len(calls) < number:
            break
    assert {*found} == {("anna", "ben", 0.5, 0.5), ("anna", "carl", 0.75, 0.25)}
    assert found == sorted(found)


@pytest.mark.long(unless=["sd3", "flux"])
@pytest.mark.filterwarnings("ignore:Already found")
@pytest.mark.parametrize("kind", KINDS)
def test_in_one_batch_each_row_gets_what_peft_computes_for_its_adapter(
    saved: Saved, kind: str
) -> None:
    base = BasePipeline(saved(kind))
    configs = [
        peft.LoraConfig(r=2, lora_alpha=6, target_modules=["to_q", "conv1"]),
        peft.LoraConfig(r=3, target_modules=["to_q", "to_v", "linear_1"], lora_dropout=0.5),
        peft.LoraConfig(r=2, target_modules=["to_v"], use_dora=True),
    ]
    for number, config in enumerate(configs):
        config.init_lora_weights = False
        peft.inject_adapter_in_model(config, base.denoiser, adapter_name(number))
    base.denoiser.eval()
    mixture = Mixture(base, ["a", "b", "c"], torch.tensor([0.2, 0.3, 0.5]), None)
    x = base.encode(torch.rand(4, 3, 16, 16) - 0.5)
    timesteps = torch.tensor([10.0, 300.0, 600.0, 900.0])
    inputs = join_inputs(
        [base.conditioning_inputs(each, SIZE) for each in ("a", "cat", "a cat", "")]
    )
    answers = []
    chosen = []
    with torch.no_grad():
        for number in range(len(configs)):
            for layer in base.denoiser.modules():
                if isinstance(layer, peft.tuners.lora.LoraLayer):
                    layer.set_adapter(adapter_name(number))
            answers.append(base.denoise(x, timesteps, inputs))
        for how in ("full", "sample:1", "sample:2"):
            denoise = mixture.denoiser(Trajectories.of(1, range(4)), how, chosen.append)
            mixed = denoise(x, timesteps, inputs)
            expected = torch.einsum("nk,knchw->nchw", chosen[-1].float(), torch.stack(answers))
            torch.testing.assert_close(mixed, expected, atol=1e-4, rtol=1e-4)
    assert len({*chosen[1].argmax(1).tolist()}) > 1


def test_experts_that_the_router_cannot_tell_apart_draw_their_shares(saved: Saved) -> None:
    mixture = Mixture(BasePipeline(saved("ddpm")), ["a", "b"], torch.tensor([0.7, 0.3]), None)
    chosen = []
    denoise = mixture.denoiser(Trajectories.of(0, range(200)), on_step=chosen.append)
    for timestep in (990.0, 100.0):
        denoise(torch.randn(200, 3, 4, 4), torch.full((200,), timestep), {})
    assert torch.equal(*chosen)
    assert chosen[0].mean(0).tolist() == pytest.approx([0.7, 0.3], abs=0.07)


def test_an_interrupted_training_resumes_to_the_same_expert(
    saved: Saved, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(message: str, lasting: bool = False) -> None:
        if message.startswith("step 4 "):
            raise KeyboardInterrupt

    monkeypatch.setattr(unfinished, "EVERY_S", 0)
    source = photos("photos", "red", ((20, 20), (40, 20), (41, 20)))
    lesson = LoraTrainingOptions(steps=6, batch_size=2, lr=0.003)
    train_lora_expert(source, BasePipeline(saved("ddpm")), Path("whole"), lesson)
    with pytest.raises(KeyboardInterrupt):
        train_lora_expert(source, BasePipeline(saved("ddpm")), Path("anna"), lesson, interrupt)
    command = "learn", source, "--base", saved("ddpm"), "-o", "anna", "--batch-size", "2"
    assert "begun with steps 6, not 7" in decent(*command, "--steps", "7", code=2)
    assert "resuming after step 3" in decent(*command, "--steps", "6")
    assert (
        Path("anna", adapters.WEIGHTS).read_bytes() == Path("whole", adapters.WEIGHTS).read_bytes()
    )
    names = {each.name for each in Path("anna").iterdir()}
    assert names == {adapters.CARD, adapters.WEIGHTS, "previews"}
    assert "not empty" in decent(*command, "--steps", "6", code=2)


@pytest.mark.long(unless=["sd3"])
@pytest.mark.parametrize("kind", KINDS)
def test_previews_show_the_kept_experts_and_do_not_change_the_training(
    saved: Saved, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "DRAWING_STEPS", 2)
    command = "learn", photos("photos", "red"), "--base", saved(kind), "--caption", "a cat"
    options = "--steps=3", "--size=16", "--lr=0.1"
    decent(*command, *options, "-o", "plain", "--preview-every=0")
    assert not Path("plain/previews").exists()
    Path("anna/previews").mkdir(parents=True)  # as if interrupted before the first checkpoint
    decent(*command, *options, "-o", "anna", "--preview-every=2", "--save-every=2")
    assert len({Path(each, adapters.WEIGHTS).read_bytes() for each in ("plain", "anna")}) == 1
    shown = [np.array(Image.open(each), int) for each in sorted(Path("anna/previews").iterdir())]
    assert abs(shown[0] - shown[1]).max() > 1
    for preview, folder in zip(shown, ("anna/steps/anna-2", "anna"), strict=True):
        mixture = ensemble.open_mixture(Path(folder), BasePipeline(saved(kind)))
        drawing = {"steps": 2, "ddim": kind == "ddpm", "generator": torch.Generator()}
        drawing["generator"].manual_seed(0)
        drawn = mixture.base.draw(partial(mixture.denoise_with, 0), 4, "a cat", SIZE, **drawing)
        assert abs(preview - np.array(Image.open(BytesIO(grid_as_png(drawn))))).max() <= 1


@pytest.mark.long(
    unless=["stable_diffusion-None-", "xl-None-", "sd3-1.0-needs a --guidance above 1"]
)
@pytest.mark.parametrize(
    ("kind", "guidance", "ignored"),
    [
        ("stable_diffusion", None, ""),
        ("xl", None, ""),
        ("sd3", 3.0, ""),
        ("sd3", 1.0, "needs a --guidance above 1"),
        ("flux", 3.0, "cannot use one"),
        ("ddpm", None, "cannot use one"),
    ],
)
def test_a_negative_prompt_acts_as_in_diffusers_or_is_named_as_ignored(
    saved: Saved, kind: str, guidance: float | None, ignored: str
) -> None:
    base = BasePipeline(saved(kind))
    adapters.add_new_adapter(base, 2)
    adapters.save_trained_adapter(base, Path("anna"), adapters.ExpertCard(base.name))
    words = ["-n2", "--steps=3", "--seed=5", "-o", "x.safetensors", "--negative-prompt", "dog"]
    if base.has_text:
        words += ["--text", "a cat", "--size=16"]
    options: dict[str, Any] = {}
    if guidance is not None:
        words.append(f"--guidance={guidance}")
        options["guidance_scale"] = guidance
    said = decent("sample", "anna", *words)
    assert ("--negative-prompt is ignored" in said) == bool(ignored)
    assert ignored in said
    assert ("negative_prompt" in json.loads(Path("x.json").read_text())) != bool(ignored)
    expected = plain = by_diffusers(small_pipelines.make(kind), **options)
    if not ignored:
        expected = by_diffusers(small_pipelines.make(kind), negative_prompt="dog", **options)
        assert not torch.allclose(expected, plain, atol=0.003)
    assert_alike(load_file("x.safetensors")["x"], expected)


def test_the_training_continues_if_a_preview_fails(saved: Saved) -> None:
    Path("anna").mkdir()
    Path("anna/previews").touch()
    options = "--base", saved("ddpm"), "--steps=2", "--preview-every=1", "-o", "anna"
    assert decent("learn", photos("photos", "red"), *options).count("no more previews") == 1
    assert Path("anna", adapters.WEIGHTS).is_file()


@pytest.mark.parametrize(
    ("precision", "features", "warns"),
    [
        ("bfloat16", {"avx2": True, "avx512_bf16": False}, True),
        ("float16", {"avx512_bf16": True}, True),
        ("bfloat16", {"avx512_bf16": True}, False),
        ("bfloat16", {"neon": True, "bf16": True}, False),
        ("bfloat16", {}, False),
        ("float32", {"avx2": True}, False),
    ],
)
def test_a_precision_that_the_processor_lacks_gets_a_warning(
    saved: Saved, precision: str, features: dict[str, bool], warns: bool
) -> None:
    with pytest.MonkeyPatch.context() as patch, recorded_warnings() as caught:
        patch.setattr(torch.cpu, "get_capabilities", lambda: features, raising=False)
        BasePipeline(saved("ddpm"), precision=precision)
    assert any(f"CPU lacks {precision}" in str(each.message) for each in caught) == warns


def decent(*words: str, code: int = 0) -> str:
    done = CliRunner().invoke(main, ["experts", *words])
    assert done.exit_code == code, (done.output, done.exception)
    return done.output


def pretrain_on_colours(folder: str) -> None:
    """Write a pipeline that draws plain pictures of any colour."""
    pipeline = small_pipelines.make("ddpm")
    pipeline.scheduler.register_to_config(prediction_type="sample")
    optimizer = torch.optim.Adam(pipeline.unet.parameters(), 0.01)
    torch.manual_seed(0)
    for _ in range(100):
        x = torch.randn(8, 3, 1, 1).sign().expand(-1, -1, 16, 16)
        t = torch.randint(1000, (8,))
        answer = pipeline.unet(pipeline.scheduler.add_noise(x, torch.randn_like(x), t), t).sample
        optimizer.zero_grad()
        (answer - x).square().mean().backward()
        optimizer.step()
    pipeline.save_pretrained(folder)


@pytest.mark.long
def test_owners_come_and_go_and_pictures_are_like_those_of_their_expert(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pretrain_on_colours("base")
    monkeypatch.setattr(
        ensemble, "RouterTrainingOptions", partial(ensemble.RouterTrainingOptions, steps=150)
    )
    colours = {"anna": "red", "ben": "lime", "carl": "blue"}
    for name, colour in colours.items():
        options = "--steps", "40", "--lr", "0.03", "--base", "base", "-o", name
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
    brightest = load_file("x.safetensors")["x"].mean((2, 3)).argmax(1)
    assert [[*colours][channel] for channel in brightest] == names


def test_an_expert_of_another_base_is_refused_by_name(saved: Saved) -> None:
    small_pipelines.make("ddpm", seed=1).save_pretrained("other")
    for name, base in (("anna", saved("ddpm")), ("ben", "other")):
        decent("learn", photos(f"of-{name}", "red"), "--steps", "1", "--base", base, "-o", name)
    assert "ben was trained on" in decent("combine", "anna", "ben", "-o", "all", code=2)
    assert not Path("all").exists()
    merged = CliRunner().invoke(main, ["merge", "anna", "ben", "-o", "all"])
    assert "ben was trained on" in merged.output
    assert not Path("all").exists()
    weights = [f"{name}/{adapters.WEIGHTS}" for name in ("anna", "ben")]
    assert "ben was trained on" in CliRunner().invoke(main, ["merge", *weights, "-o", "x"]).output
    assert CliRunner().invoke(main, ["merge", "anna", "anna", "-o", "twice"]).exit_code == 0
    assert adapters.read_card(Path("twice")).pictures == 8
    shutil.move("other", "moved")
    assert "with --base" in decent("sample", "ben", code=2)
    assert "1 by ben" in decent(
        "sample", "ben", "--base", "moved", "-n1", "--steps=1", "-o", "b.png"
    )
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
        BasePipeline("base")
    assert not Path("ran").exists()


@given(st.integers(300, 600), st.integers(300, 600), st.sampled_from([(512, 64), (1024, 32)]))
def test_a_bucket_keeps_most_of_a_picture(width: int, height: int, model: tuple[int, int]) -> None:
    side, multiple = model
    size = nearest_size(bucket_sizes(side, multiple), width, height)
    assert size.width % multiple == size.height % multiple == 0
    assert 0.85 * side**2 <= size.width * size.height <= side**2
    assert np.exp(-abs(np.log(size.width / size.height * height / width))) > 0.83  # at worst 5/6


def test_an_untrained_expert_of_a_real_model_draws_what_its_pipeline_draws() -> None:
    name = "google/ddpm-cifar10-32"
    try:
        base = BasePipeline(name)
    except ConfigError as error:
        pytest.skip(f"{name} cannot be downloaded: {error}")
    expected = by_diffusers(base.pipeline)
    adapters.add_new_adapter(base, 8)
    adapters.save_trained_adapter(
        base, Path("anna"), adapters.ExpertCard(base.name, base.fingerprint)
    )
    assert_alike(by_decent("anna", name), expected)
