"""An account that is never idle, in a list with a single price, where each balance could have commits in flight."""

from itertools import count

import pytest

from controller.cluster.ledger.account_book import AccountBook
from controller.cluster.ledger.amounts import UNIT
from controller.cluster.ledger.readings import Moment


@pytest.mark.parametrize(("stolen", "found"), [(0, []), (1, ["stolen"])])
def test_an_overdraft_by_one_price_is_found_without_a_rest(stolen, found):
    book = AccountBook(is_complete=False, is_list=True, credit_limit=lambda _: 0)
    heights = count()
    balance = 0

    def pay(change, name="honest"):
        nonlocal balance
        balance += change
        book.apply(next(heights), [("till", change * UNIT)], name)

    for look in range(30):
        for change in [1] * (3 - balance) + [-1] * 3:
            pay(change)
        if look == 20 and stolen:
            pay(-stolen, "stolen")
        for _ in range(look % 4 - balance):
            pay(1)
        book.compare({"till": balance * UNIT}, Moment(10.0 * look, book.height, book.height - 10))
    assert book.accounts["till"].slack
    assert [overdraft.transaction for overdraft in book.overdrafts] == found
