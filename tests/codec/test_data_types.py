"""The values of torch, JAX, pandas, polars, Arrow, xarray, scipy, Pillow and pydantic: docs/use/types.md.

They are all in this file, and each package is imported by a fixture: so one worker imports them, and none at
collection. Tests with JAX are `real`: JAX warns at each later fork, so they run in a process of their own.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import decimal
import gc
import importlib
import io
import os
import random
import re
import subprocess
import sys
import textwrap
import warnings
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pytest

import laila
from laila import codec
from laila.cli.entries import plain
from laila.codec import Encoded, decode, encode, type_registry
from laila.errors import BadValue, Corrupt, LimitExceeded, UnsupportedType
from laila.macros.defaults import DefaultPolicy, DefaultTCPIPProtocol
from laila.maif import create_maif
from laila.pools import FilesystemPool
from tests.support.sameness import forged, limited
from tests.support.scheduling import DATA_PACKAGES

N = 5000  # items, so that each array is a buffer
pytestmark = DATA_PACKAGES


def package(name: str) -> Any:
    """A fixture with this module. In CI it must be installed."""

    @pytest.fixture(scope="module")
    def imported() -> Any:
        if os.environ.get("CI") != "true" and importlib.util.find_spec(name.partition(".")[0]) is None:
            pytest.skip(f"{name} is not installed: run tools/lib/data-packages")
        gc.collect()
        try:
            gc.disable()
            return importlib.import_module(name)
        finally:
            gc.freeze()  # else each collection in this worker visits all that the package has made
            gc.enable()

    return imported


@pytest.fixture(scope="session", autouse=True)
def runtime_of_polars() -> None:
    """Its first query opens descriptors for as long as the process lasts."""
    if importlib.util.find_spec("polars") is not None:
        importlib.import_module("polars").LazyFrame().select(a=1).collect()


torch, pd, pl, pa, xr, pytz = map(package, ("torch", "pandas", "polars", "pyarrow", "xarray", "pytz"))
sparse, image, pydantic, safetensors = map(
    package, ("scipy.sparse", "PIL.Image", "pydantic", "safetensors.torch")
)


def both_ways(value: Any) -> list[Any]:
    """The value from an entry's read-only buffers, and from writable ones as they come from a peer."""
    head, buffers = encode(value)
    return [laila.constant(value).data, decode(Encoded(head, tuple(map(bytearray, buffers))))]


def check_isolation(value: Any, change: Callable[[Any], object]) -> None:
    """Neither a change of the value nor of what was read changes the entry or the pool."""
    with DefaultPolicy() as policy:
        entry = laila.constant(value)
        before = [bytes(buffer) for buffer in entry.record.buffers]
        assert before
        policy.memorize(entry).wait()
        future = policy.remember(entry)
        remembered = future.wait()
        for one in (value, entry.data, policy.remember(entry).data, remembered.data, future.data):
            change(one)
        assert [bytes(buffer) for buffer in entry.record.buffers] == before
        assert policy.remember(entry).wait() == remembered == entry


def refused(value: Any, advice: str) -> None:
    with pytest.raises(UnsupportedType, match=advice) as caught:
        encode({"k": value})
    assert str(caught.value).startswith("value['k']")


def corrupt(message: str, *parts: Any) -> None:
    with pytest.raises(Corrupt, match=message):
        decode(forged(*parts))


def unsupported(message: str, *parts: Any) -> None:
    with pytest.raises(UnsupportedType, match=message):
        decode(forged(*parts))


# ---- torch ----


def same_tensor(torch: Any, back: Any, tensor: Any) -> None:
    assert (type(back), back.dtype, back.shape) == (type(tensor), tensor.dtype, tensor.shape)
    assert (back.requires_grad, back.is_leaf, back._base) == (tensor.requires_grad, True, None)
    torch.testing.assert_close(back, tensor, rtol=0, atol=0)


def test_a_tensor_of_every_dtype_keeps_its_bytes(torch: Any) -> None:
    dtypes = {one for one in vars(torch).values() if type(one) is torch.dtype and "q" not in str(one)}
    assert torch.bfloat16 in dtypes
    for dtype in dtypes:
        for count in (32, 8192):
            raw = (torch.arange(count) % 2).to(torch.uint8)
            with warnings.catch_warnings(action="ignore"):  # complex32 is experimental
                for back in both_ways(raw.view(dtype)):
                    assert (back.dtype, back.view(torch.uint8).tolist()) == (dtype, raw.tolist())


def test_tensors_come_back_with_their_kind_and_strides(torch: Any) -> None:
    cube = torch.randn(8, 3, 20, 20)
    dense = [
        torch.tensor(1.5, dtype=torch.bfloat16),
        cube.permute(2, 0, 3, 1),
        cube.to(memory_format=torch.channels_last),
        cube[3],
        torch.nn.Parameter(cube),
        torch.nn.Parameter(cube, requires_grad=False),
        torch.ones(2, requires_grad=True) * 2,
    ]
    complex_ = torch.randn(N, dtype=torch.complex64)
    others = [cube[::2, :, 1::3], cube[:1, 0, 0, 0], torch.ones(1).expand(3, 4), torch.ones(0, 3)]
    for tensor in (*dense, *others, complex_.conj(), complex_.conj().imag):
        for back in both_ways(tensor):
            same_tensor(torch, back, tensor)
    assert [decode(encode(one)).stride() for one in dense] == [one.stride() for one in dense]
    small = [cube.shape, torch.bfloat16, torch.device("cuda", 1)]
    assert [(type(one), one) for one in decode(encode(small))] == [(type(one), one) for one in small]
    assert not decode(encode(torch._efficientzerotensor(N))).any()
    pair = decode(encode([complex_, complex_.conj()]))
    assert torch.equal(pair[0].conj(), pair[1])


@pytest.mark.filterwarnings("ignore:Sparse .* (beta state|implicitly disabled)")
def test_sparse_tensors_come_back(torch: Any) -> None:
    grid = torch.randn(60, 80).relu()
    repeated = torch.sparse_coo_tensor([[0, 0]], [1.0, 2.0], (10**12,), check_invariants=True)
    forms = [
        grid.to_sparse(),
        grid.to_sparse(1),
        grid.to_sparse_csr(),
        grid.to_sparse_csc(),
        (grid * 0).to_sparse(),
    ]
    for tensor in (*forms, grid.to_sparse_bsr((2, 4)), grid.to_sparse_bsc((2, 4))):
        for back in both_ways(tensor):
            assert back.layout == tensor.layout
            same_tensor(torch, back, tensor)
    back = decode(encode(repeated))
    assert (back.is_coalesced(), back._values().tolist()) == (False, [1.0, 2.0])
    unsorted = torch.sparse_csr_tensor([0, 2], [1, 0], [1.0, 2.0], check_invariants=False)
    refused(unsorted, "store its indices and values separately")
    rows = ["sparse_csr", [3, 2], False, np.array([0, 2, 1, 2]), np.array([0, 1])]
    corrupt("not in order", "torch.Tensor", bytes(8), "float32", [2], [0], rows, False, False)
    outside = ["sparse_coo", [3], False, np.array([[3]])]
    corrupt("size", "torch.Tensor", bytes(4), "float32", [1], [0], outside, False, False)


def test_a_tensor_has_the_bytes_of_safetensors_and_is_not_copied(torch: Any, safetensors: Any) -> None:
    tensor = torch.randn(100, 50).bfloat16()
    encoded = encode(tensor)
    assert safetensors.save({"t": tensor}).endswith(bytes(encoded.buffers[0]))
    assert decode(encode(tensor.t())).data_ptr() == decode(encoded).data_ptr() == tensor.data_ptr()
    del encoded
    tensor.resize_(10**5)  # tensor.numpy() would have forbidden this
    odd = memoryview(bytearray(4 * N + 1))[1:]
    assert decode(Encoded(encode(torch.ones(N)).head, (odd,))).data_ptr() % 16 == 0


def test_a_change_of_a_tensor_changes_nothing_that_is_stored(torch: Any) -> None:
    check_isolation(torch.zeros(N), lambda tensor: tensor.add_(1))
    check_isolation(torch.ones(N).to_sparse(), lambda one: (one._values().add_(1), one._indices().zero_()))
    with pytest.raises(BadValue, match="leave it out for a view, a tensor"):
        laila.constant(torch.zeros(N), copy=False)


def network(torch: Any) -> Any:
    nn = torch.nn
    model = nn.Sequential(nn.Embedding(100, 32), nn.BatchNorm1d(32), nn.Linear(32, 100))
    model[2].weight = model[0].weight
    return model


@pytest.mark.thorough
def test_training_continues_from_a_checkpoint_at_a_peer(torch: Any, tmp_path: Path) -> None:
    def trainer() -> list[Any]:
        model = network(torch)
        optimizer = torch.optim.Adam(model.parameters())
        return [model, optimizer, torch.optim.lr_scheduler.MultiStepLR(optimizer, [2])]

    def step(model: Any, optimizer: Any, schedule: Any) -> None:
        optimizer.zero_grad()
        model(torch.arange(10)).square().sum().backward()
        optimizer.step()
        schedule.step()

    first, second = trainer(), trainer()
    step(*first)
    with DefaultPolicy() as host, DefaultPolicy() as guest:
        host.memory.extend(FilesystemPool(tmp_path), "files")
        secret = laila.new_secret()
        port = host.communication.add_connection(DefaultTCPIPProtocol(peer_secret_key=secret)).port
        peer = guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port, secret)]
        entry = laila.constant([part.state_dict() for part in first])
        peer.memorize(entry, pool_nickname="files").wait()
        states = peer.remember(entry, pool_nickname="files").data
    assert (type(states[0]), states[0]._metadata) == (OrderedDict, first[0].state_dict()._metadata)
    for part, state in zip(second, states, strict=True):
        part.load_state_dict(state)
    for parts in (first, second, first, second):
        step(*parts)
    torch.testing.assert_close(second[0].state_dict(), first[0].state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("rows", [2, N])
def test_tied_weights_are_stored_once_and_stay_tied(torch: Any, rows: int) -> None:
    weight = torch.randn(rows, 3)
    value = {"a": weight.detach(), (1,): weight.t(), "part": weight[:1], "equal": weight.clone()}
    assert encode(value).nbytes < 2 * weight.nbytes + 300
    for back in both_ways(value):
        torch.testing.assert_close(back, value)
        assert back["a"].data_ptr() == back[1,].data_ptr() != back["equal"].data_ptr()


def test_temporary_tensors_at_one_address_are_not_taken_for_tied(torch: Any) -> None:
    class Number(int):
        pass

    codec.register(Number, encode=lambda number: torch.full((4,), int(number)), decode=lambda t: Number(t[0]))
    try:
        assert decode(encode(list(map(Number, range(50))))) == list(range(50))
    finally:
        codec.unregister(Number)


def test_tensors_of_another_device_are_copied_with_one_warning(torch: Any) -> None:
    """torch's device `lazy` stands in for a GPU: its tensors too are not in main memory."""
    importlib.import_module("torch._lazy.ts_backend").init()
    state = {name: torch.full((N,), float(name)).to("lazy") for name in range(3)}
    with pytest.warns(UserWarning, match="copied data from lazy:0") as warned:
        entry = laila.constant(state)
    assert [warning.filename for warning in warned] == [__file__]
    assert [(one.device.type, one[0].item()) for one in entry.data.values()] == [("cpu", n) for n in range(3)]


@pytest.mark.filterwarnings("ignore:.*(nested tensors|quantized tensor)")
def test_what_torch_cannot_give_is_refused_with_advice(torch: Any) -> None:
    refused(torch.nn.Linear(1, 1), r"store its state_dict\(\)")
    refused(torch.empty(3, device="meta"), "has no data")
    refused(torch.nested.nested_tensor([torch.ones(1), torch.ones(2)]), r"unbind\(\)")
    refused(torch.quantize_per_tensor(torch.ones(2), 0.1, 0, torch.qint8), "torch.save")
    refused(torch.nn.parameter.UninitializedParameter(), "laila.register")
    with pytest.raises(LimitExceeded, match="split it into several entries"):
        encode(torch.ones(1).expand(2**40))


def test_the_advice_for_the_parts_of_a_training_run_can_be_followed(torch: Any) -> None:
    optimizer = torch.optim.SGD([torch.ones(1)])
    for part, advice in [
        (torch.optim.lr_scheduler.StepLR(optimizer, 1), "state_dict()"),
        (torch.amp.GradScaler("cpu"), "state_dict()"),
        (torch.Generator(), "get_state()"),
        (
            random.Random(),  # noqa: S311
            "getstate()",
        ),
        (np.random.default_rng(), "bit_generator.state"),
        (np.random.RandomState(), "get_state()"),
    ]:
        refused(part, f"store its {re.escape(advice)}$")
        decode(encode(eval(f"part.{advice}")))  # noqa: S307


@pytest.mark.real
def test_the_advice_for_a_sharded_model_can_be_followed(torch: Any) -> None:
    program = """
        import pytest, torch, laila
        from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict
        from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
        mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (1,))
        model = parallelize_module(torch.nn.Linear(4, 4), mesh, ColwiseParallel())
        optimizer = torch.optim.AdamW(model.parameters())
        with pytest.raises(laila.errors.UnsupportedType, match="DTensor.*full_tensor.*get_state_dict") as caught:
            laila.constant(model.state_dict())
        assert "register" not in str(caught.value)

        state = get_state_dict(model, optimizer, options=StateDictOptions(full_state_dict=True))
        weights, _ = laila.constant(state).data
        assert torch.equal(weights["weight"], laila.constant(model.weight.full_tensor()).data)
        torch.distributed.destroy_process_group()
    """
    environment = {"GLOO_SOCKET_IFNAME": "lo", **os.environ} if sys.platform == "linux" else None
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=300, env=environment)


def test_tensors_are_embeddings(torch: Any) -> None:
    grid = torch.arange(6.0).reshape(2, 3)
    artifact = create_maif("agent")
    for vectors in (grid, grid.bfloat16().requires_grad_(), list(grid), grid.to_sparse()):
        artifact.add_embeddings(vectors)
        assert artifact.get_content_list()[-1]["content"].tolist() == grid.tolist()
    grid.resize_(100)


def test_tensors_in_a_field_that_the_class_lacks_stay_tied(torch: Any) -> None:
    weight = torch.randn(N)
    new = laila.register(dataclasses.make_dataclass("Model", ["weights", "step"]))
    entry = laila.variable(new([weight, weight], 1))
    old = laila.register(dataclasses.make_dataclass("Model", ["step"]))
    try:
        entry.data = old(torch.full((N,), entry.data.step))
        laila.register(new)
        first, second = entry.data.weights
        assert torch.equal(first, weight)
        assert first.data_ptr() == second.data_ptr()
    finally:
        codec.unregister(new)


def test_the_command_line_shows_a_state_dict(torch: Any) -> None:
    shown = plain(OrderedDict(a=torch.ones(1), b=torch.ones(1).to_sparse()))
    tensor = {"$type": "Tensor", "dtype": "torch.float32", "shape": [1]}
    assert shown == {"$type": "OrderedDict", "value": {"a": {**tensor, "value": [1.0]}, "b": tensor}}


def test_inconsistent_tensors_are_corrupt(torch: Any) -> None:
    corrupt("need 8 bytes, not 4", "torch.Tensor", bytes(4), "float32", [2], [0], None, False, False)
    unsupported(r"torch \d.*no dtype 'load'", "torch.Tensor", bytes(4), "load", [1], [0], None, False, False)
    corrupt("quantized", "torch.Tensor", bytes(4), "qint8", [4], [0], None, False, False)
    corrupt("order", "torch.Tensor", bytes(4), "uint8", [2, 2], [0, 0], None, False, False)
    corrupt("invalid length", "torch.Tensor", bytes(4), "uint8", [-1, -4], [0, 1], None, False, False)
    corrupt("not there", "torch.Tensor", 0, "uint8", [4], [0], None, False, False)


# ---- JAX ----


def check_jax() -> None:
    import jax
    import jax.numpy as jnp

    values = [jnp.arange(N, dtype=jnp.bfloat16).reshape(50, -1), jnp.array(True), jnp.zeros((0, 2), "i1")]
    for value in values:
        for back in both_ways(value):
            assert (type(back), back.dtype, back.tolist()) == (type(value), value.dtype, value.tolist())
    rate = decode(encode(jax.numpy.asarray(0.1)))
    assert (rate == 0.1, (jax.numpy.ones(2, "bfloat16") * rate).dtype.name) == (True, "bfloat16")
    key = jax.random.key(7, impl="rbg")
    assert decode(encode(key)) == key
    entry = laila.constant(np.zeros(1 << 20, "u1"))  # its buffer is aligned as JAX likes it
    head = encode(jax.device_put(entry.data)).head
    stored = np.frombuffer(entry.record.buffers[0], "u1")
    back = decode(Encoded(head, (stored.data.toreadonly(),)))
    assert back.unsafe_buffer_pointer() != stored.ctypes.data
    with pytest.raises(UnsupportedType, match="jax_enable_x64"):
        decode(forged("jax.Array", bytes(8), "float64", [1], False))
    corrupt("need 4 bytes", "jax.Array", bytes(8), "float32", [1], False)
    unsupported("no dtype", "jax.Array", bytes(8), "object", [1], False)
    values[0].delete()
    refused(values[0], "deleted")


@pytest.mark.real
def test_jax_arrays_and_a_process_that_has_not_imported_their_package() -> None:
    if os.environ.get("CI") != "true" and importlib.util.find_spec("jax") is None:
        pytest.skip("jax is not installed: run tools/lib/data-packages")
    head = forged("jax.Array", b"\x80\x3f", "bfloat16", [1], False).head
    program = (
        "import gc; gc.disable()\n"
        "import sys, tests.codec.test_data_types as tests; assert 'jax' not in sys.modules\n"
        f"print(repr(tests.decode(tests.Encoded({head!r})))); tests.check_jax(); gc.freeze()"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        timeout=600,
        cwd=Path(__file__).parents[2],
    )
    assert (done.returncode, done.stdout) == (0, "Array([1], dtype=bfloat16)\n"), done.stderr


# ---- pandas ----


def columns(pd: Any, pa: Any) -> dict[Any, Any]:
    times = pd.date_range("2024-10-27 00:30", periods=3, freq="h", tz="Europe/Berlin", unit="ms")
    return {
        "int": [1, 2, 3],
        "small": np.array([1, 2, 3], "u1"),
        "float": [1.5, np.nan, -0.0],
        "complex": [1j, 2, 3],
        7: [True, False, True],
        ("mixed", 1): [1, "a", [2, (3,)]],
        "objects": pd.Series(["a", None, "c"], dtype=object),
        "scalars": [pd.NA, pd.NaT, pd.Interval(pd.Timedelta(1), pd.Timedelta("1h"))],
        "more": [times[2], pd.Period("2024Q1"), decimal.Decimal("1.5")],
        "str": ["a", None, "ü"],
        "python": pd.array(["a", None, "c"], "string[python]"),
        "arrow": pd.array(["a", None, "c"], "string[pyarrow]"),
        "lists": pd.array([[1], None, []], pd.ArrowDtype(pa.list_(pa.int8()))),
        "category": pd.Categorical(["b", None, "a"], ["b", "a"], ordered=True),
        "codes": pd.Categorical.from_codes([0, 1, 9999], pd.RangeIndex(10000)),
        "zoned": times,
        "naive": times.tz_localize(None).insert(0, pd.NaT)[:3],
        "spans": times - times[0],
        "periods": pd.period_range("2024-01", periods=3, freq="M"),
        "bins": pd.cut([1, 5, 9], 2),
        "intervals": pd.interval_range(0, 3, closed="left"),
        "Int": pd.array([1, None, 2**62], "Int64"),
        "Float": pd.array([1, None, 2], "Float32"),
        "boolean": pd.array([True, None, False]),
    }


def test_frames_and_series_come_back_the_same(pd: Any, pa: Any) -> None:
    frame = pd.DataFrame(columns(pd, pa))
    frame.attrs["unit"] = ("m", 2)
    grid = pd.DataFrame(np.arange(6.0 * N).reshape(N, 6))
    wide = pd.DataFrame(grid.to_numpy().reshape(200, -1)).T
    frames = [
        frame,
        frame.iloc[:0],
        frame.iloc[::-2, [0, 0, 9]],
        frame.set_index(["str", "zoned", "category"]),
        grid,
        wide.set_flags(allows_duplicate_labels=False),
        wide.iloc[:0],
        grid.set_axis(pd.MultiIndex.from_product([range(2), ["a", "b", "c"]], names=[None, 1]), axis=1),
        pd.DataFrame(),
        pd.DataFrame(index=pd.RangeIndex(10**12)),
    ]
    for value in frames:
        for back in both_ways(value):
            pd.testing.assert_frame_equal(back, value, check_exact=True)
            assert back.attrs == value.attrs
    for name in frame.columns:
        pd.testing.assert_series_equal(laila.constant(frame[name]).data, frame[name], check_exact=True)
        index = pd.Index(frame[name], name=name)
        pd.testing.assert_index_equal(laila.constant(index).data, index, exact=name != "codes")
    assert len(encode(grid.T).buffers) == 1


def test_a_zone_keeps_its_class(pd: Any, pytz: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """pytz has no summer time after 2037, so with the other class the hour would change."""
    days = pd.to_datetime(["2027-07-01", "2045-07-01"])
    berlin = "Europe/Berlin"
    for zone in (ZoneInfo(berlin), ZoneInfo("UTC"), datetime.UTC, pytz.utc, pytz.timezone(berlin)):
        times = days.tz_localize(zone)
        index, column, moment = decode(encode([times, pd.Series(times), times[1]]))
        assert (index.tz, column.dt.tz, moment.tz) == (times.tz, times.tz, times[1].tz)
        assert index[1].hour == column[1].hour == moment.hour == 0
    corrupt("time zone key", "pandas.Timestamp", np.datetime64(0, "s"), "../passwd")

    stored = encode(days.tz_localize(pytz.timezone(berlin)))
    monkeypatch.setitem(sys.modules, "pytz", None)
    assert decode(stored).tz is ZoneInfo(berlin)


def test_an_index_keeps_its_frequency(pd: Any) -> None:
    for index in (
        pd.bdate_range("2024-01-01", periods=9, tz="UTC"),
        pd.timedelta_range("1h", periods=3, freq="2s"),
    ):
        assert decode(encode(index)).freq == index.freq is not None
    custom = pd.date_range("2024-01-01", periods=3, freq=pd.DateOffset(months=1, days=1))
    assert decode(encode(custom)).tolist() == custom.tolist()


def test_a_frame_can_be_changed_and_what_is_stored_stays(pd: Any, pa: Any) -> None:
    def change(frame: Any) -> None:
        for column in range(frame.shape[1]):
            frame.iloc[0, column] = frame.iloc[2, column]

    single = {name: column for name, column in columns(pd, pa).items() if name not in (("mixed", 1), "lists")}
    check_isolation(pd.concat([pd.DataFrame(single)] * 2, ignore_index=True).take(np.arange(N) % 3), change)
    check_isolation(pd.Series(np.arange(N)), lambda series: series.__setitem__(0, 5))


def test_frames_that_lie_are_corrupt(pd: Any) -> None:
    huge, one = pd.RangeIndex(10**10), pd.RangeIndex(1)
    corrupt("does not fit its index", "pandas.DataFrame", [np.zeros((1, 1))], one, huge, {}, True)
    corrupt("no label", "pandas.DataFrame", [np.zeros((1, 1))], huge, one, {}, True)
    corrupt("without bytes", "pandas.DataFrame", [np.zeros((0, 10**10))], huge, one[:0], {}, True)
    corrupt("do not fit", "pandas.Series", np.zeros(1), huge, None, {}, True)
    corrupt("is a range", "pandas.Index", range(10**10), None, None)
    corrupt("not an array", "pandas.Index", np.ndarray((10**10,), "S0", b""), None, None)
    corrupt("without bytes", "pandas.MultiIndex", [huge], [np.zeros(1, "i1")], [None])
    corrupt("without bytes", "pandas.Categorical", np.zeros(1, "i1"), huge, False)
    corrupt("codes", "pandas.Categorical", np.array([5]), pd.Index([1]), False)
    corrupt("other values", "pandas.StringArray", [1], True)
    refused(pd.Series([1], dtype="Sparse[int]"), r"to_dense\(\)")


# ---- Arrow and polars ----


def stream(pa: Any, table: Any, **options: Any) -> bytes:
    sink = io.BytesIO()
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write(table)
    return sink.getvalue()


def test_arrow_values_come_back_the_same(pa: Any) -> None:
    batch = pa.record_batch(
        {
            "text": ["a", None, "c"],
            "nested": [{"x": [1]}, None, {"x": []}],
            "dictionary": pa.array(["u", "v", "u"]).dictionary_encode(),
            "zoned": pa.array([1, 2, 3], pa.timestamp("ns", "Asia/Tokyo")),
            "nulls": pa.nulls(3),
            "uuid": pa.array([bytes(16)] * 3, pa.uuid()),
            "union": pa.UnionArray.from_sparse(
                pa.array([0, 1, 0], "i1"), [pa.array([1, 2, 3]), pa.array("abc")]
            ),
        },
        metadata={"k": "v"},
    )
    table = pa.Table.from_batches([batch, batch.slice(1)])
    others = pa.chunked_array([pa.array(text).dictionary_encode() for text in ("ab", "xyz")])
    empty = [table.slice(0, 0), batch.slice(0, 0), batch["text"][:0], pa.chunked_array([], pa.int8())]
    for value in (table, batch, table.schema, others, *empty, *batch.columns, batch["nested"][1:]):
        for back in both_ways(value):
            assert type(back) is type(value)
            assert back.equals(value)
    assert decode(encode(table)).schema.metadata == {b"k": b"v"}


def test_a_table_is_arrow_ipc_and_is_read_without_a_copy(pa: Any) -> None:
    source = np.arange(N)
    entry = laila.constant(pa.table({"x": source}))  # the table lies on `source`
    source[0] = 9
    (buffer,) = entry.record.buffers
    assert type(buffer) is bytes  # so the entry has not copied it again
    assert pa.ipc.open_stream(buffer).read_all()["x"][0].as_py() == 0
    data = entry.data["x"].chunk(0).buffers()[1]
    assert 0 < data.address - pa.py_buffer(buffer).address < len(buffer)
    assert not data.is_mutable


def test_streams_that_are_invalid_or_larger_than_their_bytes_are_refused(pa: Any) -> None:
    table = pa.table({"x": ["abcd"]})
    corrupt("compressed", "pyarrow.Table", stream(pa, table, compression="zstd"))
    corrupt("version", "pyarrow.Table", stream(pa, table, metadata_version=pa.ipc.MetadataVersion.V4))
    corrupt("UTF8", "pyarrow.Table", stream(pa, table).replace(b"abcd", b"\xffbcd"))
    corrupt("cannot be built", "pyarrow.Table", stream(pa, table)[:-20])
    refused(pa.array([1], pa.date64()), "whole number of days")
    grown = pa.chunked_array([pa.array(text).dictionary_encode() for text in ("a", "ab")])
    corrupt("in parts", "pyarrow.Table", stream(pa, pa.table([grown], ["x"]), emit_dictionary_deltas=True))
    nulls = pa.table({"x": pa.nulls(10**5)})
    encoded = encode(nulls)
    for call in (lambda: encode(nulls), lambda: decode(encoded)):
        with pytest.raises(LimitExceeded, match="max_items"), limited(max_items=1000):
            call()


def test_a_stream_does_not_choose_the_code_of_an_extension_type(pa: Any, pd: Any, pl: Any) -> None:
    calls = []

    class Noted(pa.ExtensionType):
        def __arrow_ext_serialize__(self) -> bytes:
            return b""

        @classmethod
        def __arrow_ext_deserialize__(cls, storage: Any, parameters: bytes) -> Any:
            calls.append(parameters)
            return cls(storage, "tests.noted")

    noted = Noted(pa.int8(), "tests.noted")
    table = pa.table({"x": pa.StructArray.from_arrays([noted.wrap_array(pa.array([1], "i1"))], ["y"])})
    pa.register_extension_type(noted)
    try:
        for name in ("pyarrow.Table", "polars.Series"):
            encoded = forged(name, stream(pa, table))
            calls.clear()
            with pytest.raises(UnsupportedType, match=r"extension type 'tests\.noted'"):
                decode(encoded)
            assert not calls
        refused(table, "new_stream")
    finally:
        pa.unregister_extension_type("tests.noted")
    known = pa.table(pd.DataFrame({"arrow.py_extension_type": pd.period_range("2024", periods=2)}))
    assert decode(encode(known)).equals(known)


def test_an_extension_type_that_pyarrow_lacks_is_not_read_as_its_storage(pa: Any) -> None:
    field = pa.field("y", pa.int8(), metadata={"ARROW:extension:name": "arrow.future"})
    table = pa.table({"x": pa.array([[1]], pa.list_(field))})
    unsupported(f"pyarrow {pa.__version__} .*'arrow.future'", "pyarrow.Table", stream(pa, table))
    field = pa.field("x", pa.binary(16), metadata={"ARROW:extension:name": "arrow.uuid"})
    table = pa.table([[bytes(16)]], schema=pa.schema([field]))
    refused(table, "other types")
    assert decode(encode(pa.ipc.open_stream(stream(pa, table)).read_all()))["x"].type == pa.uuid()


def test_the_byte_order_and_the_buffers_of_views_are_checked(
    pa: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    from laila.codec.adapters import arrow_ipc

    table = pa.table({"x": pa.array(["a" * 20], pa.string_view())})
    assert decode(encode(table)).equals(table)
    schema, batch = (one.metadata.to_pybytes() for one in pa.ipc.MessageReader.open_stream(stream(pa, table)))
    (at,) = arrow_ipc._FlatBuffer(batch, 0).table(2).vector(4, 8)
    with pytest.raises(ValueError, match="more buffers"):
        arrow_ipc.count_items(batch[:at] + b"\4" + batch[at + 1 :], 1000)
    monkeypatch.setattr(arrow_ipc, "sys", SimpleNamespace(byteorder="big"))
    with pytest.raises(ValueError, match="byte order"):
        arrow_ipc.count_items(schema, 0)


def test_the_sizes_in_a_message_are_counted(pa: Any) -> None:
    from laila.codec.adapters import arrow_ipc

    table = pa.table(
        {"n" * 100: pa.array([[1, 2]], pa.list_(pa.timestamp("s", "UTC")))}, metadata={"k": "vv"}
    )
    schema, batch = (one.metadata.to_pybytes() for one in pa.ipc.MessageReader.open_stream(stream(pa, table)))
    assert list(arrow_ipc._sizes(arrow_ipc._FlatBuffer(schema, 0).table(2), 1, 2)) == [7, 104, 8, 3]
    assert arrow_ipc.count_items(batch, 24) == 3
    with pytest.raises(ValueError, match="overlap"):
        arrow_ipc.count_items(batch, 23)


def test_polars_values_come_back_the_same(pl: Any, pa: Any) -> None:
    same = importlib.import_module("polars.testing")
    moment = datetime.datetime(2024, 1, 2, 3, 4)
    frame = pl.DataFrame(
        [
            pl.Series("nameless", [1, None], pl.UInt8),
            pl.Series("column_0", ["a long text of more than 12 bytes", None]),
            pl.Series("bytes", [b"a", None]),
            pl.Series("flag", [True, None]),
            pl.Series("enum", ["b", None], pl.Enum(["z", "b"])),
            pl.Series("category", [["x"], ["y", None]], pl.List(pl.Categorical)),
            pl.Series("array", [[1.0, 2.0], None], pl.Array(pl.Float32, 2)),
            pl.Series("struct", [{"a": 1, "b": "c"}, None]),
            pl.Series("zoned", [moment, None], pl.Datetime("ms", "Europe/Berlin")),
            pl.Series("decimal", [decimal.Decimal("1.50"), None]),
            *(pl.Series(type(one).__name__, [one, None]) for one in (moment.date(), moment.time(), None)),
            pl.Series("span", [moment - moment, None]),
        ]
    ).rename({"nameless": ""})
    for value in (frame, frame.clear(), pl.concat([frame, frame[1:]]), pl.DataFrame()):
        for back in both_ways(value):
            same.assert_frame_equal(back, value, check_exact=True)
    for series in frame:
        same.assert_series_equal(laila.constant(series).data, series, check_exact=True)
    texts = pl.Series([f"{number:>100}" for number in range(N)])
    assert encode(texts.head(1)).nbytes < 1000
    check_isolation(pl.Series(np.arange(N)), lambda series: series.scatter(0, 5))
    refused(frame.lazy(), r"collect\(\)")
    refused(pl.DataFrame({"o": pl.Series([object()], dtype=pl.Object)}), "cannot hold, {'o': Object}")
    refused(pl.Series([[1]], dtype=pl.List(pl.Int128)), "to_list")
    corrupt("polars does not write", "polars.Series", stream(pa, pa.table({"x": pa.array([], pa.uuid())})))


# ---- xarray, scipy, Pillow ----


def test_xarray_values_come_back_the_same(xr: Any, pd: Any) -> None:
    coordinates = {
        "time": ("time", pd.date_range("2024-01-01", periods=50), {"axis": "T"}),
        "x": np.arange(100),
        "label": ("x", [f"n{number}" for number in range(100)]),
        "height": 2.0,
    }
    array = xr.DataArray(np.random.rand(50, 100), coordinates, ("time", "x"), "heat", {"unit": "K"})
    array.encoding = {"dtype": np.dtype("i2"), "scale_factor": 0.1}
    dataset = xr.Dataset({"heat": array, "kind": ("x", pd.Categorical(["a", "b"] * 50))}, attrs={"by": (1,)})
    arrays = [array, array.x, array.stack(z=("time", "x")), array.drop_indexes("x").set_xindex("label")]
    for value in (*arrays, array.rename(None).T, array.variable, dataset, xr.Dataset()):
        for back in both_ways(value):
            assert (type(back), back.encoding) == (type(value), value.encoding)
            xr.testing.assert_identical(back, value)
            assert set(getattr(back, "xindexes", ())) == set(getattr(value, "xindexes", ()))
    entry = laila.constant(array)
    array[0, 0] = 7
    with pytest.raises(ValueError, match="read-only|view"):
        entry.data[0, 0] = 7
    assert entry.data[0, 0] < 1
    steps = xr.Coordinates.from_xindex(xr.indexes.RangeIndex.arange(0.0, 1.0, 0.5, dim="x"))
    refused(xr.Dataset(coords=steps), r"drop_indexes\(\['x'\]\)")
    corrupt("not a variable", "xarray.Dataset", {"a": range(10**10)}, {}, {}, {}, [])


def test_xarray_indexes_stay_what_they_are(xr: Any, pd: Any) -> None:
    for index in (
        pd.date_range("2024", periods=3, tz="Asia/Tokyo"),
        pd.date_range("2024", periods=3),
        pd.period_range("2024", periods=3, freq="M"),
        pd.CategoricalIndex(list("bab"), list("zba"), ordered=True),
        pd.interval_range(0, 3),
        pd.Index([2**62 + 1, None, 3], dtype="Int64"),
        np.array(["a", "bc", "d"]),
    ):
        array = xr.DataArray([1, 2, 3], {"x": index}, "x")
        for value in (array, array.x, array.rename(x="y").swap_dims(y="x").set_xindex("y")):
            back = decode(encode(value))
            xr.testing.assert_identical(back, value)
            assert [(one.dtype, repr(one.indexes)) for one in (back, *back.coords.values())] == [
                (one.dtype, repr(one.indexes)) for one in (value, *value.coords.values())
            ]
    grid = xr.DataArray(np.arange(6).reshape(3, 2), {"x": [3, 1, 2], "y": ["b", "a"]}, ("x", "y"))
    for dims in (("x", "y"), ("x",)):
        stacked = grid.stack(z=dims)
        stacked.z.attrs["unit"] = "m"
        back = decode(encode(stacked))
        xr.testing.assert_identical(back, stacked)
        xr.testing.assert_identical(back.unstack(), stacked.unstack())
    bare, huge = {"x": (None, {}, {})}, ("x", pd.RangeIndex(10**15, name="x"))
    assert decode(forged("xarray.Dataset", {}, {}, {}, bare, [huge])).sizes == {"x": 10**15}
    corrupt("do not fit", "xarray.Dataset", {}, {}, {}, bare, [huge, huge])
    corrupt("not a variable", "xarray.Dataset", {}, {}, {}, bare, [])
    corrupt("no labels", "xarray.Dataset", {}, {}, {}, bare, [("x", range(3))])


def test_sparse_matrices_of_every_format_come_back(sparse: Any) -> None:
    grid = np.random.default_rng(1).random((40, 60)).round().astype("f4")
    forms = ("csr", "csc", "bsr", "coo", "dia", "lil", "dok")
    values = [getattr(sparse, f"{form}_{kind}")(grid) for form in forms for kind in ("array", "matrix")]
    values += [sparse.csr_array((3, 4)), sparse.coo_array(grid[0]), sparse.csr_array(grid[0])]
    values += [sparse.bsr_array(grid, blocksize=(4, 3)), sparse.dia_array((np.ones((2, 3)), [0, 7]), (3, 3))]
    for value in values:
        for back in both_ways(value):
            assert (type(back), back.dtype) == (type(value), value.dtype)
            assert np.array_equal(back.toarray(), value.toarray())
    check_isolation(values[0], lambda matrix: (matrix.data.fill(0), matrix.eliminate_zeros()))
    one, position = np.ones(1), np.array([5])
    corrupt("indices", "scipy.sparse", "csr_array", [1, 2], one, [position, np.array([0, 1])])
    corrupt("not in order", "scipy.sparse", "csr_array", [2, 9], one, [position, np.array([0, 2, 1])])
    corrupt("exceeds", "scipy.sparse", "coo_array", [2, 2], one, [position, position])
    corrupt("pointer", "scipy.sparse", "lil_array", [10**10, 9], one, [position, np.array([0, 1])])
    corrupt("unknown", "scipy.sparse", "load_npz", [], one, [])


def test_images_come_back_with_pixels_palette_and_info(image: Any) -> None:
    photo = image.effect_noise((101, 70), 60).convert("RGB")
    values = [image.new(mode, (3, 2), 1) for mode in image.MODES] + [
        photo.convert("1"),
        image.new("L", (0, 3)),
    ]
    text = importlib.import_module("PIL.PngImagePlugin").PngInfo()
    text.add_itxt("title", "größe", "de")
    with contextlib.ExitStack() as files:
        for form, source in (("PNG", photo.quantize(9)), ("JPEG", photo), ("TIFF", photo), ("GIF", photo)):
            file = io.BytesIO()
            source.save(
                file, form, dpi=(72, 72), pnginfo=text, **({"transparency": 1} if form == "PNG" else {})
            )
            values.append(files.enter_context(image.open(file)))
        for value in (*values, photo.convert("RGBA").quantize(5)):
            for back in both_ways(value):
                facts = [(i.mode, i.size, i.info, i.tobytes(), i.getpalette(None)) for i in (back, value)]
                assert facts[0] == facts[1]
    check_isolation(photo, lambda one: one.putpixel((0, 0), (1, 2, 3)))
    file = io.BytesIO()
    photo.save(file, "GIF", save_all=True, append_images=[photo.rotate(90)])
    with image.open(file) as animation:
        refused(animation, "several frames: store the bytes of its file")
    corrupt("do not fill", "PIL.Image", bytes(3), "RGB", [10**5, 10**5], None, b"", {})
    corrupt("no width", "PIL.Image", b"", "RGB", [0, 10**9], None, b"", {})


# ---- pydantic ----


@pytest.fixture
def unwritten(monkeypatch: pytest.MonkeyPatch) -> dict[Any, type]:
    """The classes that this process has written; a test clears them to play a reader."""
    monkeypatch.setattr(type_registry, "written_classes", {})
    return type_registry.written_classes


def test_a_model_comes_back_as_it_was_and_no_validator_runs(
    pydantic: Any, unwritten: dict[Any, type]
) -> None:
    class Inner(pydantic.RootModel[list[int]]):
        pass

    class Job(pydantic.BaseModel, extra="allow", frozen=True):
        size: int = pydantic.Field(alias="Size")
        retries: int = 3
        inner: Any = None
        at: datetime.datetime
        url: pydantic.HttpUrl
        _note: str = "none"

        @pydantic.field_validator("size")
        def doubled(cls, size: int) -> int:
            return 2 * size

    Job.model_rebuild(_types_namespace={"pydantic": pydantic, "datetime": datetime, "Any": Any})
    job = Job(
        Size=2, inner=Inner([1]), at="2024-01-01T10:00:00+02:00", url="https://example.org/a", more=(1,)
    )
    job._note = "kept"
    back = laila.constant(job).data
    assert back == job
    assert (back.size, back._note, back.model_fields_set) == (4, "kept", job.model_fields_set)
    assert back.model_dump_json() == job.model_dump_json()


def test_a_url_without_a_path_gets_none(pydantic: Any) -> None:
    reader = pydantic.TypeAdapter(pydantic.HttpUrl, config={"url_preserve_empty_path": True})
    urls = [reader.validate_python("https://example.org"), pydantic.AnyUrl("https://example.org")]
    urls.append(pydantic.PostgresDsn("postgres://a:1,b:2/c"))
    assert list(map(repr, decode(encode(urls)))) == list(map(repr, urls))


def test_a_reader_takes_only_models_that_it_has_registered_or_written(
    pydantic: Any, unwritten: dict[Any, type], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = pydantic.create_model("Settings", __module__=__name__, level=(int, 0))
    monkeypatch.setitem(globals(), "Settings", model)
    encoded = encode(model(level=2))
    unwritten.clear()
    with pytest.raises(UnsupportedType, match=r"call laila\.register\(Settings, name='\S+\.Settings'\)"):
        decode(encoded)
    laila.register(model)
    try:
        assert decode(encoded) == model(level=2)
        name = f"{__name__}.Settings"
        unsupported("registered as pydantic model", "collections.namedtuple", name, {"level": 1})
    finally:
        codec.unregister(model)


def test_a_model_whose_cell_ran_twice_is_read_as_its_newest_class(
    pydantic: Any, unwritten: dict[Any, type], monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (pydantic.create_model("Settings", __module__=__name__, level=(int, 0)) for _ in range(2))
    monkeypatch.setitem(globals(), "Settings", new)
    assert type(decode(encode(old()))) is new
