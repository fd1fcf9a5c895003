import hardhatEthers from "@nomicfoundation/hardhat-ethers";
import hardhatMocha from "@nomicfoundation/hardhat-mocha";
import hardhatNetworkHelpers from "@nomicfoundation/hardhat-network-helpers";
import { defineConfig } from "hardhat/config";

export default defineConfig({
  plugins: [hardhatEthers, hardhatMocha, hardhatNetworkHelpers],
  solidity: "0.8.39",
  networks: {
    // The node holds ten funded accounts.
    flashblocks: { type: "http", url: process.env.FLASHBLOCKS_RPC ?? "http://127.0.0.1:8545" },
  },
});
