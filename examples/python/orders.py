from typing import NotRequired, TypedDict

from regent_client import Regent


class Order(TypedDict):
    id: str
    customer: str
    total: float
    workSeconds: NotRequired[float]


orders = Regent().queue("orders", Order)
