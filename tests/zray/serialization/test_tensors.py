"""Tests that a tensor arrives as with plain pickle, and that the original is unchanged."""

import pickle
from typing import Any

import pytest

from zray.serialization import blob, reducers

torch = pytest.importorskip("torch")


def through(value: Any) -> Any:
    return blob.decode(blob.to_bytes(blob.encode(value)))


def grid(*shape: int) -> Any:
    return torch.arange(float(torch.Size(shape).numel())).reshape(shape)


TENSORS = {
    "channels_last": lambda: grid(2, 3, 4, 5).to(memory_format=torch.channels_last),
    "large transposed": lambda: grid(300, 200).T,
    "expanded": lambda: grid(3).expand(1000, 3),
    "one element": lambda: grid(1, 4)[:, 0],
    "expanded to one": lambda: torch.tensor(1.0).expand(1),
    "offset": lambda: grid(10)[4:],
    "every second": lambda: grid(10)[::2],
    "column": lambda: grid(50, 40)[:, 3],
    "expanded column": lambda: grid(5, 40)[:, 3:4].expand(5, 2),
    "windows": lambda: grid(5, 100)[:, :4].unfold(1, 2, 1),
    "empty": lambda: torch.empty(0, 3).T,
    "empty slice": lambda: grid(4, 4)[2:2, ::2],
    "scalar": lambda: torch.tensor(2),
    "bfloat16": lambda: grid(3, 2).bfloat16().T,
    "bool": lambda: grid(4) > 1,
    "conjugate": lambda: torch.tensor([1 + 2j]).conj(),
    "leaf": lambda: grid(3).requires_grad_(),
    "column with a gradient": lambda: (grid(9, 9).requires_grad_() * 2)[:, 0],
    "parameter": lambda: torch.nn.Parameter(grid(3, 2).T),
}


@pytest.mark.parametrize("name", TENSORS)
@pytest.mark.parametrize("by_value", [False, True])
def test_a_tensor_keeps_its_layout(name: str, by_value: bool) -> None:
    tensor = TENSORS[name]()
    through(grid(1))
    back = pickle.loads(reducers.dump_by_value(tensor)) if by_value else through(tensor)
    expected = pickle.loads(pickle.dumps(tensor))
    for attribute in ("__class__", "dtype", "shape", "requires_grad", "is_leaf"):
        assert getattr(back, attribute) == getattr(expected, attribute)
    assert back.stride() == expected.stride()
    assert torch.equal(back, expected)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_other_kinds_of_tensors_are_left_to_torch() -> None:
    through(grid(1))
    assert torch.equal(through(grid(3, 3).to_sparse()).to_dense(), grid(3, 3))
    assert through(torch.empty(3, device="meta")).is_meta
    nested = through(torch.nested.nested_tensor([grid(2), grid(3)]))
    assert [len(each) for each in nested.unbind()] == [2, 3]


@pytest.mark.parametrize("size", [4, 100_000])
def test_the_sender_can_still_resize_its_tensor(size: int) -> None:
    tensor = grid(size)
    through(tensor), through(tensor)
    assert len(tensor.resize_(2 * size)) == 2 * size


@pytest.mark.parametrize("size", [0, 4, 5000])
def test_a_small_tensor_can_be_resized_by_the_receiver(size: int) -> None:
    through(grid(1))
    assert torch.equal(through(grid(size)).resize_(size + 100)[:size], grid(size))


def test_the_first_large_tensor_is_not_copied_on_either_side(monkeypatch) -> None:
    monkeypatch.delitem(reducers.custom_reducers, torch.Tensor, raising=False)
    tensor = grid(300, 200).T
    encoded = blob.encode(tensor)
    tensor[0, 0] = 7
    memory = bytearray(blob.to_bytes(encoded))
    back = blob.decode(memoryview(memory))
    assert back[0, 0] == 7
    memory[-4:] = bytes(4)
    assert back[-1, -1] == 0


def test_the_first_tensor_that_cloudpickle_meets_uses_a_buffer(monkeypatch) -> None:
    monkeypatch.delitem(reducers.custom_reducers, torch.Tensor, raising=False)
    buffers: list[Any] = []
    reducers.dump_by_value(grid(100_000), buffers.append)
    assert buffers


def test_a_column_does_not_carry_its_matrix() -> None:
    assert blob.encode(grid(1000, 1000)[:, 0]).nbytes < 5000


def test_tied_weights_stay_tied_and_gradients_are_not_sent() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))
    model[1].weight = model[0].weight
    model(grid(3)).sum().backward()
    back = through(model)
    assert back[0].weight is back[1].weight
    assert back[0].weight.grad is pickle.loads(pickle.dumps(model))[0].weight.grad is None


def test_views_of_one_storage_are_as_separate_as_with_pickle() -> None:
    flat = grid(6)
    results = []
    for whole, part in (through((flat, flat[:2])), pickle.loads(pickle.dumps((flat, flat[:2])))):
        whole.add_(1)
        results.append(part.tolist())
    assert results[0] == results[1]


def test_a_tensor_that_an_earlier_release_has_stored_is_read() -> None:
    back = reducers._rebuild_tensor(grid(6).numpy().tobytes(), "float32", (2, 3), True)
    assert torch.equal(back, grid(2, 3))
    assert back.requires_grad
    assert reducers._rebuild_tensor(grid(1).numpy().tobytes(), "float32", (), False).shape == ()
