import json

import pytest

from durable_streams_client.postgres.encoding import RowEncoder
from durable_streams_client.postgres.pgoutput import UNCHANGED, Column, Delete, Update
from durable_streams_client.postgres.replication import ChangeEncoder
from durable_streams_client.postgres.type_mapping import TypeMapper

TEXT_OID = 25
ROWS = RowEncoder("todos", [Column("id", TEXT_OID), Column("title", TEXT_OID)], ["id"], TypeMapper([]))
ENCODER = ChangeEncoder("todos", ROWS, [1, 2])


def test_column_list_applies_to_old_and_new_row() -> None:
    delete, insert = map(json.loads, ENCODER.encode(Update(1, ["secret", "a", "x"], [UNCHANGED, "b", "x"]), "7"))
    assert delete == json.loads(ENCODER.encode(Delete(1, ["secret", "a", "x"]), "7")[0])
    assert (delete["key"], insert["value"]) == ("a", {"id": "b", "title": "x"})


def test_rejects_row_without_toast_value() -> None:
    with pytest.raises(ValueError, match="TOAST"):
        ENCODER.encode(Update(1, None, ["secret", "a", UNCHANGED]), "7")
