#pragma version ^0.4.3
#pragma evm-version london
"""
@notice A retailer orders from three suppliers, who ship and are then paid.
@dev Company 1 is the retailer, and 2 to 4 are the suppliers. Each has one member key,
     which votes, and staff, who trade. Ether leaves the contract, and keys change, only
     with the votes of three members. Consortium.json is the build.
"""

# The audit reads the keys back. The sender's nonce already prevents duplicates.
event Traded:
    key: bytes32
    order: indexed(uint256)
    step: String[8]

struct Item:
    supplier: uint256
    supply: uint256
    sold: uint256

struct Queue:
    added: uint256
    taken: uint256

flag Motion:
    PAY_OUT  # Send `amount` of a company's balance to `account`.
    SET_STAFF  # Let `account` trade for a company, or for none if that is 0.
    SET_MEMBER  # Replace a company's member key with `account`.

RETAILER: constant(uint256) = 1
COMPANIES: constant(uint256) = 4
QUORUM: constant(uint256) = 3
PRICE: constant(uint256) = 100

founder: public(address)
members: public(HashMap[uint256, address])
employer: public(HashMap[address, uint256])
balances: public(HashMap[uint256, uint256])
items: public(DynArray[Item, 16])
supplier_of_order: public(HashMap[uint256, uint256])
order_count: public(uint256)
# A supplier's queue has the orders that it must ship, and the retailer's those to pay.
queues: public(HashMap[uint256, Queue])
queued_orders: HashMap[uint256, HashMap[uint256, uint256]]
decisions: public(uint256)
votes: HashMap[bytes32, DynArray[address, COMPANIES]]


@deploy
@payable
def __init__(members: address[COMPANIES], items: DynArray[Item, 16]):
    self.founder = msg.sender
    self.items = items
    self.balances[RETAILER] = msg.value
    for index: uint256 in range(COMPANIES):
        self._set_member(index + 1, members[index])


@external
def enrol(staff: DynArray[address, 100], company: uint256):
    assert msg.sender == self.founder, "only the founder"
    for account: address in staff:
        self.employer[account] = company


@external
def open():
    """
    @notice Ends the founder's powers, and lets the trade begin.
    """
    assert msg.sender == self.founder, "only the founder"
    self.founder = empty(address)


@external
def order(item: uint256, key: bytes32):
    assert self._company() == RETAILER, "only the retailer"
    assert self.items[item].sold < self.items[item].supply, "sold out"
    self.items[item].sold += 1
    self.order_count += 1
    self.supplier_of_order[self.order_count] = self.items[item].supplier
    self._add(self.items[item].supplier, self.order_count)
    log Traded(key=key, order=self.order_count, step="ordered")


@external
def ship(key: bytes32):
    supplier: uint256 = self._company()
    assert supplier > RETAILER, "only a supplier"
    number: uint256 = self._take(supplier)
    self._add(RETAILER, number)
    log Traded(key=key, order=number, step="shipped")


@external
def settle(key: bytes32):
    assert self._company() == RETAILER, "only the retailer"
    number: uint256 = self._take(RETAILER)
    self.balances[RETAILER] -= PRICE
    self.balances[self.supplier_of_order[number]] += PRICE
    log Traded(key=key, order=number, step="settled")


@external
def vote(motion: Motion, company: uint256, account: address, amount: uint256):
    """
    @notice The third vote carries a motion out, and voids all other votes so far.
    """
    assert self._is_member(msg.sender), "only a member"
    ballot: bytes32 = keccak256(
        abi_encode(self.decisions, motion, company, account, amount)
    )
    assert msg.sender not in self.votes[ballot], "already voted"
    self.votes[ballot].append(msg.sender)
    if len(self.votes[ballot]) < QUORUM:
        return
    self.decisions += 1
    if motion == Motion.PAY_OUT:
        self.balances[company] -= amount
        send(account, amount)
    elif motion == Motion.SET_STAFF:
        self.employer[account] = company
    else:
        assert motion == Motion.SET_MEMBER, "one motion at a time"
        self._set_member(company, account)


@internal
@view
def _company() -> uint256:
    assert self.founder == empty(address), "not open yet"
    return self.employer[msg.sender]


@internal
@view
def _is_member(account: address) -> bool:
    for company: uint256 in range(1, COMPANIES + 1):
        if self.members[company] == account:
            return True
    return False


@internal
def _set_member(company: uint256, account: address):
    assert not self._is_member(account), "one key per member"
    self.members[company] = account


@internal
def _add(company: uint256, number: uint256):
    self.queued_orders[company][self.queues[company].added] = number
    self.queues[company].added += 1


@internal
def _take(company: uint256) -> uint256:
    queue: Queue = self.queues[company]
    assert queue.taken < queue.added, "no open order"
    self.queues[company].taken += 1
    return self.queued_orders[company][queue.taken]
