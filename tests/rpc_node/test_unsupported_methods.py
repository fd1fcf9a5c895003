"""The reasons that a chain gives for the test methods that it does not serve."""

from flashblocks.rpc_node.unsupported_methods import ALIASES, DEV_ONLY_METHODS, not_found_hint


def test_a_development_method_names_the_option_under_each_of_its_names() -> None:
    names = [*DEV_ONLY_METHODS, *(alias for alias, name in ALIASES.items() if name in DEV_ONLY_METHODS)]
    assert {"hardhat_setCode", "anvil_increaseTime", "anvil_setERC20Balance"} <= set(names)
    assert all("flashblocks up --dev" in not_found_hint(name) for name in names)
    assert not_found_hint("eth_unknown") == ""
