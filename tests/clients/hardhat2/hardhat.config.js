require("@nomicfoundation/hardhat-ethers");

module.exports = {
  solidity: "0.8.39",
  networks: {
    flashblocks: { type: "http", url: process.env.FLASHBLOCKS_RPC ?? "http://127.0.0.1:8545" },
  },
};
