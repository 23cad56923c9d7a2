"""An order is charged, its items are reserved side by side, and then it is shipped. Run: shadowq worker shop:app"""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import shadowq

app = shadowq.Worker()
orders = app.queue("orders")


@dataclass
class Order:
    number: int
    prices: dict[str, Decimal]
    wanted: date


@orders.task(attempts=3, timeout_s=30)
def charge(order: Order) -> Decimal:
    if (total := sum(order.prices.values(), Decimal())) > 1000:
        raise shadowq.Fail("the card is declined")
    return total


@orders.task()
def reserve(item: str) -> str:
    return f"{item} from shelf {item[0].upper()}"


@orders.task()
def ship(order: Order, paid: Decimal, picks: list[str]) -> str:
    return f"order {order.number}, paid {paid:.2f}, arrives {order.wanted:%d %B}: {', '.join(picks)}"


@orders.task(cron="0 3 * * *", time_zone="Europe/Berlin", overlap=False)
def close_books() -> None:
    print("The books are closed.")


def place(order: Order) -> shadowq.Job[str]:
    paid = charge.submit(order)
    picks = [reserve.using(after=[paid.id]).submit(item).output for item in order.prices]
    return ship.submit(order, paid.output, picks)
