"""Keeps a drafter's encoded ROW frames, so that each round only refills them and allocates nothing (SPEC.md 7.5).

A ROW frame carries *rows*, which are drafts with their distributions: a record, token ids, and probabilities q. From
round to round only its key (slot, generation, round), its rows and their checksums change, and all have a fixed size.
So the frames of a layout are encoded once, into storage that the caller owns, and each reply overwrites those parts.
Every byte is what ``encode_frame_into`` would have written.

One ROW carries all positions of a sparse reply, because a small frame costs more than its data. Token ids travel in
fields of fixed size and not in msgpack, because a size that depended on the drafts could bias the output.
"""

from dataclasses import dataclass
from typing import Final

from .bodies import BodyDescriptor
from .buffers import ZEROS
from .canonical import encode_canonical
from .checksums import BODY_CHECKSUM_BYTES, NO_CHECKSUM, body_checksum, pieces_checksum
from .frame import body_views, encode_frame_into
from .limits import PREFIX_BYTES
from .messages import Row
from .prefix import Key, Keyed, read_prefix, rewrite_key
from .registry import Checksum
from .rows import Columns, ReplyLayout, check_columns, write_records


@dataclass(frozen=True, slots=True)
class _RowFrame:
    """One encoded ROW frame, with views of the parts that change."""

    frame: memoryview
    blank: bytes  # a copy of the header and the fields, for `restore`
    control_bytes: int  # the size of the fields
    rows: slice  # the rows of the reply that this frame carries
    bodies: tuple[memoryview, ...]  # its arrays: records, ids and q, as far as the layout has them
    padding: tuple[memoryview, ...]  # the zeros after each body
    checksums: tuple[slice, ...]  # where in the frame each body's checksum is


class ReplyFrames:
    """The ROW frames for one session's replies of one layout, in ``storage``. ``rest`` is the unused storage.

    Frames of several layouts may share a storage, if ``restore`` is called after a switch.
    """

    def __init__(self, storage: memoryview, layout: ReplyLayout, session: int, epoch: int, checksum: Checksum) -> None:
        self.layout: Final = layout
        self._checksum_kind = checksum
        self._no_bytes = storage[:0]
        self._row_frames: list[_RowFrame] = []
        self.rest = storage
        rows_per_frame = layout.rows_per_frame
        for first_row in range(0, layout.depth, rows_per_frame):
            row_count = min(rows_per_frame, layout.depth - first_row)
            self._encode(blank_row(layout, session, epoch, checksum, first_row, row_count))
        self.frames: Final = tuple(row_frame.frame for row_frame in self._row_frames)
        body_indices = range(len(self._row_frames[0].bodies))
        self._bodies_in_checksum_order = [
            row_frame.bodies[body_index] for body_index in body_indices for row_frame in self._row_frames
        ]

    def _encode(self, row: Row) -> None:
        bodies = [bytes(body.body_bytes) for body in row.bodies]
        frame = self.rest[: encode_frame_into(self.rest, row, Key(), bodies)]
        prefix = read_prefix(frame)
        views = body_views(prefix, row, frame)
        checksums = tuple(_checksum_slices(PREFIX_BYTES + prefix.control_bytes, row.bodies))
        self._row_frames.append(
            _RowFrame(
                frame,
                bytes(frame[: len(frame) - prefix.body_bytes]),
                prefix.control_bytes,
                slice(row.first_row, row.first_row + row.row_count),
                tuple(view[: body.body_bytes] for view, body in zip(views, row.bodies, strict=True)),
                tuple(view[body.body_bytes :] for view, body in zip(views, row.bodies, strict=True)),
                checksums,
            )
        )
        self.rest = self.rest[len(frame) :]

    def restore(self) -> None:
        """Rewrite what ``fill`` does not write, after the storage has held the frames of another layout."""
        for row_frame in self._row_frames:
            row_frame.frame[: len(row_frame.blank)] = row_frame.blank
            for padding in row_frame.padding:
                padding[:] = ZEROS[: len(padding)]

    def fill(self, index: int, key: Keyed, ids: memoryview, q: memoryview, columns: Columns) -> memoryview:
        """Fill and return frame ``index`` of a reply, from the arrays that ``checked_arrays`` has returned.

        Raises :class:`LocalProtocolError` for an invalid record in any frame, so that no reply is cut off halfway.
        """
        row_frame = self._row_frames[index]
        check_columns(self.layout, columns)
        self._write_rows(row_frame, ids, q, tuple(column[row_frame.rows] for column in columns))
        for checksum_slice, body in zip(row_frame.checksums, row_frame.bodies, strict=True):
            row_frame.frame[checksum_slice] = body_checksum(self._checksum_kind, body)
        rewrite_key(row_frame.frame, key, row_frame.control_bytes)
        return row_frame.frame

    def _write_rows(self, row_frame: _RowFrame, ids: memoryview, q: memoryview, columns: Columns) -> None:
        """Copy the rows' ids and q, and write the records over them. A layout may have no ids, or no q either."""
        ids_row_bytes = self.layout.ids_row_bytes
        q_row_bytes = self.layout.row_bytes
        ids_part = q_part = self._no_bytes
        if ids_row_bytes:
            ids_part = row_frame.bodies[1]
            ids_part[:] = ids[row_frame.rows.start * ids_row_bytes : row_frame.rows.stop * ids_row_bytes]
        if q_row_bytes:
            q_part = row_frame.bodies[-1]
            q_part[:] = q[row_frame.rows.start * q_row_bytes : row_frame.rows.stop * q_row_bytes]
        write_records(row_frame.bodies[0], ids_part, q_part, self.layout, columns)

    def checksum(self) -> bytes:
        """Return the checksum of the whole reply: all records, then all ids, then all q."""
        return pieces_checksum(self._checksum_kind, self._bodies_in_checksum_order)


def blank_row(layout: ReplyLayout, session: int, epoch: int, checksum: Checksum, first_row: int, row_count: int) -> Row:
    """Return a ROW message for some rows, with zeros for the checksums of its bodies."""
    bodies = tuple(BodyDescriptor(*shape, checksum, NO_CHECKSUM) for shape in layout.shapes(row_count))
    return Row(session, epoch, first_row, row_count, layout.depth, layout.support, layout.representation, bodies)


def _checksum_slices(end: int, bodies: tuple[BodyDescriptor, ...]) -> list[slice]:
    """Return where each checksum is in a frame whose fields stop at ``end``. It is the last part of its descriptor."""
    places = []
    for body in reversed(bodies):
        places.append(slice(end - BODY_CHECKSUM_BYTES, end))
        end -= len(encode_canonical(body.values()))
    return places[::-1]
