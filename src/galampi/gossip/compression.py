"""Compression of messages: encodes a vector for an edge, and decodes it at the other end.

`full` sends the values uncompressed. The other forms send the first message of an edge uncompressed, and then the
change since the last message, rounded to fewer bits. The error is proportional to the change (Taheri et al., arXiv
2002.09964). Both ends of an edge know the last message, because none is lost and all arrive in order. The sender
corrects its own parameters by the rounding error; see `galampi.gossip.averaging.PushSum.give`.
"""

from collections.abc import Iterator
from typing import Any, Literal

import numpy as np
from numpy.typing import DTypeLike, NDArray

from galampi.errors import LostRankError
from galampi.gossip.averaging import Floats

Form = Literal["full", "bfloat16", "int8"]
"""Message encoding: uncompressed, changes as bfloat16, or changes as int8 with a scale for each block."""
Bytes = NDArray[np.uint8]

_BLOCK = 256
"""Number of values that are rounded together."""
_CHUNK = 128 * _BLOCK
"""Number of values processed at a time; they and their scratch buffer fit in a core's second-level cache."""
_MAX_CODE = 126.0
"""Maximum magnitude of a scaled change. Rounding may add 1, and the result must fit in an int8."""
_MIN_SCALE = 1e-30
"""Blocks with a smaller scale are sent as 0, because 1 / scale overflows."""
_CHECKSUM_BYTES = 8


class EdgeCodec:
    """Encoder at the sender of an edge, or decoder at its receiver.

    A compressed payload holds a checksum of the decoded vector, the rounded changes, and then the last `num_exact`
    values uncompressed. A message may leave out the end of these.

    Attributes:
        num_bytes: Maximum size of a message's payload.
        decoded: Vector that the receiver decodes from the last message, as long as the one that was sent.
    """

    def __init__(self, form: Form, num_parameters: int, dtype: DTypeLike, *, num_exact: int = 0, seed: int = 0) -> None:
        """Create the codec for an edge on which no message has been sent.

        Args:
            form: Compression, the same at both ends.
            num_parameters: Length P of the vectors.
            dtype: Type of the vectors: float32 or float64.
            num_exact: Number of values at the end of each vector that are never compressed.
            seed: Seed of the stochastic rounding.
        """
        self._dtype = np.dtype(dtype)
        self.num_bytes = num_parameters * self._dtype.itemsize
        self.decoded: Floats = np.empty(0, self._dtype)
        self._rounding = _ROUNDINGS.get(form)
        if self._rounding is None:
            return
        self._num_rounded = num_parameters - num_exact
        self._exact_at = _CHECKSUM_BYTES + -(-self._num_rounded // _BLOCK) * self._rounding.block_bytes
        self._coded_bytes = self._exact_at + num_exact * self._dtype.itemsize
        self.num_bytes = max(self._coded_bytes, self.num_bytes)
        # A whole number of 8-byte words, for the checksum.
        self._memory = np.zeros(num_parameters + num_parameters % 2, self._dtype)
        self._is_first = True
        self._change = np.zeros(_CHUNK, np.float32)
        self._random = np.random.default_rng(seed)

    def write(self, z: Floats) -> NDArray[Any]:
        """Encode `z`. The payload is valid until the next call, and is `z` itself if it is not compressed."""
        if self._rounding is None:
            self.decoded = z
            return z
        self.decoded = self._memory[: z.size]
        if self._is_first:
            self._is_first = False
            self.decoded[:] = z
            self._coded = np.zeros(self._coded_bytes, np.uint8)
            # Each chunk reuses a random slice of these numbers, because drawing costs more than rounding.
            self._noise = self._rounding.draw(self._random, 4 * _CHUNK)
            return z
        for part, change, coded in self._chunks(self._coded):
            np.subtract(z[part], self.decoded[part], out=change[: z[part].size], casting="same_kind")
            change[z[part].size :] = 0
            at = int(self._random.integers(self._noise.size - change.size + 1))
            self._rounding.write(change, self._noise[at : at + change.size], coded)
            self.decoded[part] += change[: z[part].size]
        self.decoded[self._num_rounded :] = z[self._num_rounded :]
        exact = self.decoded[self._num_rounded :].view(np.uint8)
        payload = self._coded[: self._exact_at + exact.size]
        payload[self._exact_at :] = exact
        payload[:_CHECKSUM_BYTES].view(np.uint64)[0] = self._checksum()
        return payload

    def read(self, sent: Bytes) -> Floats:
        """Decode the payload of the next message. The vector is valid until the next call or message.

        Raises:
            LostRankError: `sent` is not the next message of this edge.
        """
        if self._rounding is None:
            self.decoded = sent.view(self._dtype)
            return self.decoded
        if self._is_first:
            self._is_first = False
            self.decoded = self._memory[: sent.size // self._dtype.itemsize]
            self.decoded.view(np.uint8)[:] = sent
            return self.decoded
        exact = sent[self._exact_at :]
        self.decoded = self._memory[: self._num_rounded + exact.size // self._dtype.itemsize]
        for part, change, coded in self._chunks(sent):
            self._rounding.read(coded, change)
            self.decoded[part] += change[: self.decoded[part].size]
        self.decoded[self._num_rounded :].view(np.uint8)[:] = exact
        expected, found = sent[:_CHECKSUM_BYTES].view(np.uint64)[0], self._checksum()
        if found != expected:
            raise LostRankError(
                f"a compressed message is damaged or out of order: its checksum is {found}; must be {expected}"
            )
        return self.decoded

    def _chunks(self, payload: Bytes) -> Iterator[tuple[slice, NDArray[np.float32], Bytes]]:
        """Yield for each chunk its slice of the vector, a scratch buffer of whole blocks, and its payload bytes."""
        assert self._rounding is not None
        for start in range(0, self._num_rounded, _CHUNK):
            part = slice(start, min(start + _CHUNK, self._num_rounded))
            first, last = start // _BLOCK, -(-part.stop // _BLOCK)
            coded = payload[_CHECKSUM_BYTES:][first * self._rounding.block_bytes : last * self._rounding.block_bytes]
            yield part, self._change[: (last - first) * _BLOCK], coded

    def _checksum(self) -> np.uint64:
        return np.uint64(self._memory.view(np.uint64).sum())


def encode_values(array: NDArray[Any], form: Form, random: np.random.Generator) -> Bytes:
    """Return the bytes of an array that stands alone. Unless the form is `full`, its values are rounded at random."""
    if form == "full":
        return array.ravel().view(np.uint8)
    rounding, values = _ROUNDINGS[form], np.pad(array.astype(np.float32).ravel(), (0, -array.size % _BLOCK))
    coded = np.empty(values.size // _BLOCK * rounding.block_bytes, np.uint8)
    rounding.write(values, rounding.draw(random, values.size), coded)
    return coded


def decode_values(coded: Bytes, form: Form, like: NDArray[Any]) -> NDArray[Any]:
    """Return the array that `encode_values` has encoded, with the shape and type of `like`."""
    if form == "full":
        return coded.view(like.dtype).reshape(like.shape)
    _ROUNDINGS[form].read(coded, values := np.empty(like.size + -like.size % _BLOCK, np.float32))
    return values[: like.size].reshape(like.shape).astype(like.dtype)


class _Bfloat16:
    """Stochastic rounding to bfloat16, the upper 16 bits of a float32."""

    block_bytes = 2 * _BLOCK

    @staticmethod
    def draw(random: np.random.Generator, count: int) -> NDArray[Any]:
        """Return random numbers that decide whether to round up, so that rounding is unbiased."""
        return random.integers(1 << 16, size=count, dtype=np.uint16)

    @staticmethod
    def write(change: NDArray[np.float32], noise: NDArray[Any], into: Bytes) -> None:
        """Encode the changes to `into`, and overwrite `change` with their rounded values."""
        bits = change.view(np.uint32)
        bits += noise
        bits >>= 16
        into.view(np.uint16)[:] = bits
        bits <<= 16

    @staticmethod
    def read(coded: Bytes, change: NDArray[np.float32]) -> None:
        bits = change.view(np.uint32)
        bits[:] = coded.view(np.uint16)
        bits <<= 16


class _Int8:
    """Stochastic rounding to blocks of int8. Each block has a float32 scale, set by its largest change."""

    block_bytes = _BLOCK + 4

    @staticmethod
    def draw(random: np.random.Generator, count: int) -> NDArray[Any]:
        return random.random(count, np.float32)

    @staticmethod
    def write(change: NDArray[np.float32], noise: NDArray[Any], into: Bytes) -> None:
        """Encode the changes to `into`, and overwrite `change` with their rounded values."""
        scales, codes = _Int8._parts(into)
        blocks = change.reshape(-1, _BLOCK)
        np.maximum(blocks.max(axis=1), -blocks.min(axis=1), out=scales[:, 0])
        scales /= _MAX_CODE
        scales[scales < _MIN_SCALE] = 0
        with np.errstate(divide="ignore", invalid="ignore", over="ignore"):
            np.multiply(blocks, np.where(scales == 0, np.float32(0), 1 / scales), out=blocks)
            np.add(blocks, noise.reshape(-1, _BLOCK), out=blocks)
            np.floor(blocks, out=blocks)
            np.copyto(codes, blocks, casting="unsafe")
        np.multiply(blocks, scales, out=blocks)

    @staticmethod
    def read(coded: Bytes, change: NDArray[np.float32]) -> None:
        scales, codes = _Int8._parts(coded)
        np.multiply(codes, scales, out=change.reshape(-1, _BLOCK))

    @staticmethod
    def _parts(payload: Bytes) -> tuple[NDArray[np.float32], NDArray[np.int8]]:
        """Return scales, [blocks, 1], and codes, [blocks, _BLOCK], of a payload."""
        num_blocks = payload.size // _Int8.block_bytes
        scales = payload[: 4 * num_blocks].view(np.float32).reshape(-1, 1)
        return scales, payload[4 * num_blocks :].view(np.int8).reshape(-1, _BLOCK)


_ROUNDINGS: dict[Form, type[_Bfloat16 | _Int8]] = {"bfloat16": _Bfloat16, "int8": _Int8}
