// Opens the chain in one round trip. All nodes report their height, and the fastest also sends the
// proofs that the first view will need. These are verified like any others, and whatever is missing
// is fetched later.

import { NoAnswer } from "../errors.js";
import { inBrowser } from "../kept.js";
import { requireNoFork } from "./branches.js";
import { provenFounders } from "./finality.js";
import { hex, ProvenState } from "./state.js";
import { ToldState } from "./told.js";
import { check } from "./trie.js";

// Returns {state, anchor, gasPrice}. `anchor` is {chainId, genesis, validators} with the genesis
// validators, or null on a development chain, whose blocks are unsigned. `wanted` is [[address,
// slots], ...], the state to prefetch.
export async function openState(rpc, chainId, genesis, wanted) {
  requireNoFork(genesis); // The nodes may know of it too, and then answer nothing.
  const name = `chandlery validators of ${genesis}`;
  const kept = JSON.parse(inBrowser.get(name));
  const agreeing = rpc.allAgreed([["eth_blockNumber"], ["eth_gasPrice"]]);
  agreeing.catch(() => {}); // It is awaited below.
  const questions = [
    ["eth_getBlockByNumber", "latest", false],
    ["qbft_getCommitCertificate", "latest"],
    ...wanted.map(([address, slots]) => ["eth_getProof", address, slots.map(hex), "latest"]),
  ];
  const founding = [
    ["eth_getBlockByNumber", "0x0", false],
    ["qbft_getValidatorsByBlockNumber", "0x0"],
  ];
  const open = async (ask) => {
    const told = await ask(kept ? questions : [...questions, ...founding]);
    check(told[1], "the node has no certificate");
    const validators = kept ?? provenFounders(...told.splice(-2), genesis);
    const anchor = { chainId, genesis, validators };
    const state = new ProvenState(rpc, anchor);
    // A new block may have arrived between two results; the state then fetches it again.
    await state.take(ask, told).catch(() => {});
    return { state, anchor };
  };
  const opened = await rpc.first(open).catch(async (error) => {
    if (kept || !(await isDevelopment(rpc))) throw error;
    return { state: new ToldState(rpc), anchor: null };
  });
  requireNoFork(genesis);
  const [newest, gasPrice] = await agreeing;
  opened.state.notBefore(Number(newest));
  if (opened.anchor) inBrowser.set(name, JSON.stringify(opened.anchor.validators));
  return { ...opened, gasPrice };
}

// Whether all nodes report that their blocks are unsigned.
async function isDevelopment(rpc) {
  const told = await rpc.told([["qbft_getCommitCertificate", "latest"]]);
  if (!told.length) throw new NoAnswer("no node answers");
  return !told.flat().some((certificate) => certificate?.raw);
}
