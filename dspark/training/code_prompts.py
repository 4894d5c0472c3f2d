"""Benchmark prompts about code: requests for new code, and small changes to a given file.

All are model-written, to imitate what people send to a coding assistant. They were fixed before any drafter was
tuned or measured on them. Benchmarks take them in order, so languages and kinds of change alternate. Do not edit them,
or old and new figures cannot be compared.
"""

from dataclasses import dataclass

NEW_CODE = (
    "Write a Python function that reads a CSV of orders (customer, date, amount) and returns the total per customer "
    "and month.",
    "I need a React hook in TypeScript that debounces a search box and cancels the previous fetch.",
    "Write a bash script that deletes log files older than 14 days in a given folder, with a dry-run flag.",
    "SQL (Postgres): from users(id, created_at) and logins(user_id, at), get the share of each week's signups who "
    "logged in again within 30 days.",
    "Write an HTTP handler in Go that accepts a JSON body with an email address, validates it and answers 400 or 201.",
    "Implement an LRU cache in Python whose entries also expire after a number of seconds.",
    "Write a Rust function that parses durations like 1h30m or 45s and returns a Result.",
    "can you give me a Dockerfile for a Flask app with gunicorn, should not run as root",
    "Write pytest tests for a function slugify(title) that makes URL slugs. Include accents and empty input.",
    "In Java, merge a list of overlapping meeting intervals and return the free gaps between them.",
    "Write Express middleware that limits each IP address to 100 requests a minute, without a library.",
    "Write a C function that reads a line of any length from a FILE and returns it in a malloc'd buffer.",
    "With pandas, fill the missing days in a dataframe of sensor readings and plot a 7-day rolling mean per sensor.",
    "Create a GitHub Actions workflow that runs npm test on Node 20 and 22 for every pull request.",
    "Make a responsive pricing section with three cards in plain HTML and CSS.",
    "Write a Python script that downloads a list of URLs with asyncio, five at a time, and retries on failure.",
)


@dataclass(frozen=True, slots=True)
class CodeEditTask:
    """A request to change a file. Clients also send the file as the request's `prediction` (predicted output)."""

    request: str
    language: str
    file: str

    @property
    def prompt(self) -> str:
        return (
            f"{self.request} Reply with the whole updated file and nothing else.\n\n```{self.language}\n{self.file}```"
        )


EDITS = (
    CodeEditTask(
        "Make the timeout a parameter of fetch_invoices, with 10 as its default.",
        "python",
        """\
import requests

from billing.settings import API_URL


def fetch_invoices(customer_id, token):
    response = requests.get(
        f"{API_URL}/customers/{customer_id}/invoices",
        headers={"Authorization": f"Bearer {token}"},
        timeout=30,
    )
    response.raise_for_status()
    return [item for item in response.json()["items"] if not item["void"]]
""",
    ),
    CodeEditTask(
        "Rename the variable items to lines.",
        "javascript",
        """\
import { formatPrice } from "./money.js";

export function cartSummary(cart, taxRate) {
  const items = cart.entries.filter((entry) => entry.quantity > 0);
  const net = items.reduce((sum, entry) => sum + entry.price * entry.quantity, 0);
  const shipping = net >= 50 ? 0 : 4.9;
  return {
    count: items.length,
    shipping: formatPrice(shipping),
    total: formatPrice(net * (1 + taxRate) + shipping),
  };
}
""",
    ),
    CodeEditTask(
        "Publish the web service on port 8080 and restart it unless stopped.",
        "yaml",
        """\
services:
  web:
    build: .
    ports:
      - "3000:3000"
    environment:
      DATABASE_URL: postgres://shop@db/shop
    depends_on:
      - db
  db:
    image: postgres:16
    env_file: db.env
    volumes:
      - pgdata:/var/lib/postgresql/data

volumes:
  pgdata:
""",
    ),
    CodeEditTask(
        "Mean divides by zero when the window is empty. Return 0 in that case.",
        "go",
        """\
package stats

type Window struct {
\tvalues []float64
\tsize   int
}

func (w *Window) Add(value float64) {
\tw.values = append(w.values, value)
\tif len(w.values) > w.size {
\t\tw.values = w.values[1:]
\t}
}

func (w *Window) Mean() float64 {
\tsum := 0.0
\tfor _, value := range w.values {
\t\tsum += value
\t}
\treturn sum / float64(len(w.values))
}
""",
    ),
    CodeEditTask(
        "Add type hints.",
        "python",
        """\
class Inventory:
    def __init__(self):
        self.stock = {}

    def add(self, sku, quantity):
        self.stock[sku] = self.stock.get(sku, 0) + quantity

    def remove(self, sku, quantity):
        if self.stock.get(sku, 0) < quantity:
            raise ValueError(f"not enough of {sku}")
        self.stock[sku] -= quantity

    def running_low(self, limit=5):
        return sorted(sku for sku, left in self.stock.items() if left < limit)
""",
    ),
    CodeEditTask(
        "Add a nullable cancelled_at timestamp to bookings.",
        "sql",
        """\
CREATE TABLE rooms (
    id SERIAL PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    seats INTEGER NOT NULL CHECK (seats > 0)
);

CREATE TABLE bookings (
    id SERIAL PRIMARY KEY,
    room_id INTEGER NOT NULL REFERENCES rooms (id),
    starts_at TIMESTAMPTZ NOT NULL,
    ends_at TIMESTAMPTZ NOT NULL
);

CREATE INDEX bookings_by_room ON bookings (room_id, starts_at);
""",
    ),
    CodeEditTask(
        "Disable the button while the text is empty.",
        "tsx",
        """\
import { useState } from "react";

export function CommentForm({ onSend }: { onSend: (text: string) => void }) {
  const [text, setText] = useState("");
  return (
    <div className="comment-form">
      <textarea value={text} onChange={(event) => setText(event.target.value)} />
      <button onClick={() => onSend(text)}>Send</button>
    </div>
  );
}
""",
    ),
    CodeEditTask(
        "This breaks on paths with spaces, please fix it.",
        "bash",
        """\
#!/usr/bin/env bash
set -euo pipefail

source_dir=$1
backup_dir=${2:-/var/backups/site}
archive=$backup_dir/site-$(date +%F).tar.gz

mkdir -p $backup_dir
tar -czf $archive -C $source_dir .
echo "wrote $archive"
""",
    ),
)
