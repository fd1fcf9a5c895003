// SPDX-License-Identifier: MIT
pragma solidity ^0.8.20;

import {Counter} from "../src/Counter.sol";

interface IMulticall3 {
    function getChainId() external view returns (uint256);
}

/// On a fork of the chain: forge test --fork-url flashblocks
contract CounterTest {
    IMulticall3 constant MULTICALL = IMulticall3(0xcA11bde05977b3631167028862bE2a173976CA11);

    function test_counts_on_a_fork_with_preinstalls() external {
        Counter counter = new Counter();
        counter.increment();
        require(counter.number() == 1, "counted once");
        require(MULTICALL.getChainId() == block.chainid, "the fork has the chain's contracts");
    }
}
