// The test of examples/hardhat for Hardhat 2, which the manual also supports.
const assert = require("node:assert/strict");
const { ethers } = require("hardhat");
const helpers = require("@nomicfoundation/hardhat-network-helpers");

const WHALE = "0x7777777777777777777777777777777777777777";

describe("Counter", () => {
  async function deployed() {
    const counter = await ethers.deployContract("Counter");
    await counter.waitForDeployment();
    return counter;
  }

  it("counts", async () => {
    const counter = await helpers.loadFixture(deployed);
    const receipt = await (await counter.increment()).wait();
    assert.equal(receipt.logs.length, 1);
    assert.equal(await counter.number(), 1n);
  });

  it("starts from the fixture snapshot and supports impersonation", async () => {
    const counter = await helpers.loadFixture(deployed);
    assert.equal(await counter.number(), 0n);
    await helpers.setBalance(WHALE, ethers.parseEther("3"));
    const whale = await ethers.getImpersonatedSigner(WHALE);
    const receipt = await (await counter.connect(whale).increment()).wait();
    assert.equal(receipt.logs[0].args.by, WHALE);
    assert.equal(await ethers.provider.getBalance(WHALE), ethers.parseEther("3"));
  });
});
