"""Writes the folder `0.1.0` with the code of that version. Never edit those files; a new release gets a new folder.

    mkdir OLD; git archive 83edc55 | tar x -C OLD; cd OLD
    DSPARK_NATIVE=0 PYTHONPATH=.:proto:spark:workers:tests/proto python /path/to/record.py OUTPUT

Beside it must lie the `surface.py` of commit 4975fc1, whose imports that version has.

No program writes workers files, secrets and API keys: for these it records what that version read from them.
The keys protect nothing.
"""

import json
import shutil
import sys
from pathlib import Path
from unittest.mock import MagicMock

import surface
from dspark.proof.tiny_pair import write_target
from dspark_spark.metrics import Metrics
from dspark_spark.workers_file import parse
from test_capture_replay import record

from dspark.training.run import TrainOptions, train
from dspark_proto.transports.curve import write_curve_keys
from dspark_proto.transports.security import read_secret
from dspark_spark.http.app import _routes
from dspark_spark.http.middleware import read_key_digests

output = Path(sys.argv[1])
target = write_target(
    output / "target",
    hidden_size=16,
    num_hidden_layers=2,
    num_attention_heads=2,
    num_key_value_heads=1,
    head_dim=8,
    intermediate_size=16,
    eos_token_id=[257, *range(100, 112)],
)
train(TrainOptions(output=output / "run", target=str(target), **surface.TRAINING))
(output / "run" / "report.html").unlink()  # large, and nothing reads it
shutil.make_archive(str(output / "vectors"), "zip", "proto/vectors")
write_curve_keys(output / "curve.key")
workers, secret, api_keys = output / "workers.txt", output / "link.secret", output / "api_keys.txt"
workers.write_text("# pool\ntcp://127.0.0.1:7777  # first\n\nplain+tcp://127.0.0.1:7778 run/checkpoint\n")
api_keys.write_text("# for tests\nfirst-key\n\n  second-key\n")
secret.write_text("  a secret # for tests, and for nothing else\n")
secret.chmod(0o600)
routes = _routes(MagicMock(), MagicMock())
offered = {
    "exports": surface.exports(),
    "request_fields": surface.request_fields(),
    "routes": [f"{min(route.methods)} {route.path}" for route in routes],
    "metrics": surface.metrics(Metrics(3).render().decode()),
    "hello": surface.hello_fields(target, output / "run" / "checkpoint"),
    "embedded": surface.embedded_digests(),
    "captured_frames": len(record(output / "session.dspcap")),
    "workers": [[line.address, str(line.drafter)] for line in parse(workers.read_bytes(), Path(workers.name))],
    "secret": read_secret(secret).hex(),
    "api_keys": sorted(digest.hex() for digest in read_key_digests(api_keys)),
}
(output / "offered.json").write_text(json.dumps(offered, indent=1) + "\n")
