# pragma version ~=0.4.3
"""
@notice Gives many accounts ether and tokens in one transaction.
"""

interface Token:
    def transferFrom(sender: address, receiver: address, amount: uint256) -> bool: nonpayable


@external
@payable
def fund(tokens: address[2], amount: uint256, receivers: DynArray[address, 100]):
    for receiver: address in receivers:
        send(receiver, msg.value // len(receivers))
        for token: address in tokens:
            assert extcall Token(token).transferFrom(msg.sender, receiver, amount)
