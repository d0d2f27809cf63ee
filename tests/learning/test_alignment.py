"""Align the units of models, and weigh parameters by their importance."""

import pytest
import torch
from torch import nn

from decent.errors import ModelError
from decent.merge_files.alignment import (
    expand_permutation,
    find_permutations,
    hidden_layers,
    reorder_tensor,
)
from decent.merge_files.data_merge import (
    fisher_information,
    fisher_mean,
    gram_matrices,
    greedy_soup,
    regression_mean,
)


def mlp() -> nn.Module:
    return nn.Sequential(
        nn.Linear(9, 16), nn.ReLU(), nn.Linear(16, 12), nn.ReLU(), nn.Linear(12, 4)
    )


def conv() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Conv2d(8, 6, 3), nn.ReLU(),
        nn.Flatten(), nn.Linear(6 * 4 * 4, 5),
    )  # fmt: skip


@pytest.mark.parametrize(("make", "shape"), [(mlp, (7, 9)), (conv, (7, 1, 8, 8))])
@pytest.mark.parametrize("noise", [0.0, 0.01])
def test_a_shuffled_copy_is_restored(make: type, shape: tuple[int, ...], noise: float) -> None:
    torch.manual_seed(0)
    model, other = make().eval(), make().eval()
    state = model.state_dict()
    shuffled = dict(state)
    for places in hidden_layers({name: tuple(each.shape) for name, each in state.items()}):
        order = torch.randperm(state[places[0].name].shape[0]).numpy()
        for place in places:
            index = torch.from_numpy(expand_permutation(order, place))
            shuffled[place.name] = shuffled[place.name].index_select(place.dim, index)
    other.load_state_dict(shuffled)
    x = torch.randn(shape)
    assert torch.allclose(model(x), other(x), atol=1e-5)  # the same network
    near = {name: each + noise * torch.randn(each.shape) if each.is_floating_point() else each
            for name, each in shuffled.items()}  # fmt: skip
    found = find_permutations(state, near)
    for name, tensor in state.items():
        assert torch.equal(reorder_tensor(name, shuffled[name], found), tensor)


def test_networks_that_are_not_sequential_are_refused() -> None:
    with pytest.raises(ModelError, match=r"b takes 5 inputs.* 3 outputs"):
        hidden_layers({"a": (3, 2), "b": (4, 5)})


def test_fisher_information_of_a_known_case() -> None:
    """Of y = w·x with squared loss ∇_w = 2·(w·x − y)·x."""
    model = nn.Linear(2, 1, bias=False)
    with torch.no_grad():
        model.weight.copy_(torch.tensor([[1.0, 0.0]]))
    samples = [torch.tensor([1.0, 2.0]), torch.tensor([3.0, 0.0])]
    found = fisher_information(model, lambda model, x: model(x).square().sum(), samples)
    squares = torch.tensor([4.0 + 18.0**2, 16.0]).double()
    assert torch.allclose(found, squares / squares.mean())


def test_each_parameter_comes_from_the_model_that_needs_it() -> None:
    points = [torch.tensor([1.0, 5.0, 2.0]), torch.tensor([3.0, 7.0, 4.0])]
    matters = [torch.tensor([1.0, 0.0, 0.0]), torch.tensor([0.0, 3.0, 0.0])]
    found = fisher_mean(points, matters)
    assert torch.allclose(found, torch.tensor([1.0, 7.0, 3.0]).double(), atol=1e-4)


def test_regression_over_all_data_follows_from_each_models_own() -> None:
    """For linear regression nothing is lost: least squares on every share, merged, are those on all
    of them together."""
    torch.manual_seed(0)
    shares = [(torch.randn(30, 5).double(), torch.randn(30, 2).double()) for _ in range(3)]

    def fitted(X: torch.Tensor, Y: torch.Tensor) -> torch.Tensor:
        return torch.linalg.lstsq(X, Y).solution.T

    models = [nn.Linear(5, 2, bias=False).double() for _ in shares]
    for model, share in zip(models, shares, strict=True):
        model.weight.data = fitted(*share)
    each = [
        gram_matrices(m, [X], lambda m, X: m(X)) for m, (X, _) in zip(models, shares, strict=True)
    ]
    found = regression_mean([m.state_dict() for m in models], each, scale=1.0)
    X, Y = (torch.cat(parts) for parts in zip(*shares, strict=True))
    torch.testing.assert_close(found["weight"], fitted(X, Y), atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize(("make", "shape"), [(mlp, (7, 9)), (conv, (7, 1, 8, 8))])
def test_copies_of_a_model_merge_to_that_model(make: type, shape: tuple[int, ...]) -> None:
    torch.manual_seed(0)
    model = make()
    state = {name: each for name, each in model.state_dict().items() if each.is_floating_point()}
    found = gram_matrices(model, [torch.randn(shape)], lambda model, X: model(X))
    assert {*found} == {name for name, each in state.items() if each.ndim > 1}
    merged = regression_mean([state, state], [found, found])
    for name, tensor in merged.items():
        torch.testing.assert_close(tensor, state[name], atol=1e-4, rtol=1e-4)


def test_a_soup_leaves_out_harmful_models() -> None:
    points = torch.tensor([[9.0, 9.0], [1.0, 0.0], [0.0, 1.0]])
    goal = torch.tensor([0.5, 0.5])
    soup = greedy_soup(points, lambda point: -float((point - goal).norm()))
    torch.testing.assert_close(soup, goal)
