// SPDX-License-Identifier: MIT
pragma solidity ^0.8.20;

import {Counter} from "../src/Counter.sol";

interface Vm {
    function startBroadcast() external;
    function stopBroadcast() external;
    function unixTime() external view returns (uint256 milliseconds);
}

/// forge script script/Deploy.s.sol --rpc-url flashblocks --broadcast --private-key …
contract Deploy {
    Vm constant VM = Vm(address(uint160(uint256(keccak256("hevm cheat code")))));

    function run() external returns (Counter counter) {
        VM.startBroadcast();
        counter = new Counter{salt: bytes32(VM.unixTime())}(); // a new address on each run
        for (uint256 i = 0; i < 5; i++) {
            counter.increment();
        }
        VM.stopBroadcast();
    }
}
