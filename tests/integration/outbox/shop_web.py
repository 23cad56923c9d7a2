"""A web server for docs/examples/shop, whose processes are killed around their commits. It ends with its input.

Each process prints the number and the fate of each of its orders. Its argument is the database's URL.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
from datetime import date
from decimal import Decimal

import psycopg
import shop

from shadowq import outbox

FATES = ("commit", "rollback", "killed before", "commit", "killed during", "commit", "killed after")
CUSTOMERS = 3
PAUSE_S = 0.1


def check_out(connection):
    """The lock on the customer's row keeps transactions of one FIFO group from overlapping."""
    (number,) = connection.execute("INSERT INTO orders DEFAULT VALUES RETURNING number").fetchone()
    counting = "UPDATE customers SET orders = orders + 1 WHERE id = %s RETURNING id, orders"
    customer, count = connection.execute(counting, [number % CUSTOMERS]).fetchone()
    with outbox.using(connection):
        job = shop.place(shop.Order(number, {f"book{number}": Decimal(2), f"pen{number}": Decimal(1)}, date.max))
        outbox.publish("placed", str(number))
        outbox.send("ledger.fifo", f"{customer} {count}", group=str(customer))
    connection.execute("UPDATE orders SET job = %s WHERE number = %s", [job.id, number])
    fate = FATES[number % len(FATES)]
    if fate == "rollback":
        connection.rollback()
    elif fate == "killed during":
        connection.pgconn.send_query(b"COMMIT")
    elif fate != "killed before":
        connection.commit()
    os.write(1, f"{number} {fate}\n".encode())
    if fate.startswith("killed"):
        os.kill(os.getpid(), signal.SIGKILL)


def is_wanted():
    return not select.select([sys.stdin], [], [], PAUSE_S)[0]


if __name__ == "__main__":
    while is_wanted():
        if not os.fork():
            with contextlib.suppress(psycopg.OperationalError), psycopg.connect(sys.argv[1]) as opened:
                while is_wanted():
                    check_out(opened)
            os._exit(0)
        assert os.waitstatus_to_exitcode(os.wait()[1]) in (0, -signal.SIGKILL)
