// Verifies that a block, and with it a receipt, is final: a quorum of its validators signed it. A
// node can invent blocks and receipts, but not signatures. This mirrors node/chain/proofs.
//
// Verification starts from the validators of the genesis block; see `provenFounders`.

import { concat, equal, fromHex, minimalBytes, toHex, utf8 } from "../bytes.js";
import { inBrowser } from "../kept.js";
import { recoverPublicKey } from "../vendor/noble-secp256k1.js";
import { keccak_256 } from "../vendor/sha3.js";
import { rlp } from "./transaction.js";
import { check, keepNodes, numberOf, Unproven, unrlp, valueIn } from "./trie.js";

const DOMAIN = utf8("chandlery/qbft/1");
const COMMIT = Uint8Array.of(2);
const CONTINUED = utf8("chandlery/continued/1");
const PARENT = 0; // Indices of a header's fields.
const STATE_ROOT = 3;
const RECEIPTS_ROOT = 5;
const NUMBER = 8;
const TIMESTAMP = 11;
const EXTRA_DATA = 12; // The hash of the next block's validators.

// The JSON-RPC names of a header's fields, in order; # marks numbers.
const HEADER =
  "parentHash sha3Uncles miner stateRoot transactionsRoot receiptsRoot logsBloom " +
  "#difficulty #number #gasLimit #gasUsed #timestamp extraData mixHash nonce " +
  "#baseFeePerGas withdrawalsRoot #blobGasUsed #excessBlobGas parentBeaconBlockRoot " +
  "requestsHash";

// A block's RLP-encoded header, whose hash is the block's hash.
export function headerOf(block) {
  const fields = HEADER.split(" ").map((name) =>
    name[0] === "#" ? minimalBytes(BigInt(block[name.slice(1)])) : fromHex(block[name]),
  );
  return rlp(fields);
}

// What places an encoded header in the chain; see branches.js.
export function linkOf(header) {
  const fields = unrlp(header);
  const [number, time] = [numberOf(fields[NUMBER]), numberOf(fields[TIMESTAMP])];
  return { number, hash: toHex(keccak_256(header)), parent: toHex(fields[PARENT]), time };
}

const quorumOf = (validators) => Math.ceil((2 * validators.length) / 3);

// The signers of a commit certificate. Throws unless they are a quorum of the validators.
function signersOf(header, certificate, validators, { chainId, genesis }) {
  const [height, round, digest, seals] = unrlp(fromHex(certificate));
  check(equal(digest, keccak_256(header)), "the certificate is of another block");
  const domain = [DOMAIN, minimalBytes(chainId), fromHex(genesis), COMMIT];
  const signed = keccak_256(rlp([...domain, [height, round, digest]]));
  const signers = new Set(seals.map((seal) => signerOf(seal, signed)));
  const known = [...signers].filter((signer) => validators.includes(signer));
  check(known.length === seals.length, "a seal is not a validator's");
  const isEnough = known.length >= quorumOf(validators);
  check(isEnough, `${known.length} seals are no quorum`);
  return known;
}

// The address whose key signed a digest.
export function signerOf(seal, digest) {
  check(seal.length === 65, "a seal is no signature");
  const moved = concat(seal.slice(64), seal.slice(0, 64));
  try {
    const options = { prehash: false, isCompressed: false };
    const key = recoverPublicKey(moved, digest, options);
    return toHex(keccak_256(key.slice(1)).slice(12));
  } catch {
    throw new Unproven("a seal is no signature");
  }
}

const quantity = (bytes) => "0x" + numberOf(bytes).toString(16);

export const digestOf = (validators) => keccak_256(concat(...validators.map(fromHex)));

// Returns a JSON-RPC block after verifying its certificate.
export function provenBlock(block, certificate, validators, anchor) {
  signersOf(headerOf(block), certificate, validators, anchor);
  return block;
}

// Verifies a change of the validator set, {header, certificate, validators}, and returns the new
// set. The change is either a vote or a continuation without a quorum.
export function provenChange(change, validators, anchor) {
  const header = fromHex(change.header);
  signersOf(header, change.certificate, validators, anchor);
  const named = unrlp(header)[EXTRA_DATA];
  if (equal(digestOf(change.validators), named)) return change.validators;
  const record = equal(digestOf(validators), named)
    ? continuationAfter(header, validators, change.validators, anchor)
    : null;
  check(record, "other validators are named than the chain has");
  if (!acceptedOf(anchor).includes(record.hash)) throw new NotAccepted(record, anchor);
  return change.validators;
}

// The record {block, left, of, hash} with which the validators `left` continued the chain without a
// quorum; null if that is not what happened. This mirrors continuation_after in
// node/chain/validators.py.
export function continuationAfter(header, validators, left, { genesis }) {
  const lost = validators.filter((each) => !left.includes(each));
  const isRest = left.length > 0 && left.length + lost.length === validators.length;
  if (!isRest || left.length >= quorumOf(validators)) return null;
  const number = unrlp(header)[NUMBER];
  const block = [fromHex(genesis), number, keccak_256(header)];
  const members = [...left.map(fromHex), new Uint8Array(), ...lost.map(fromHex)];
  const hash = toHex(keccak_256(rlp([CONTINUED, ...block, ...members])));
  return { block: numberOf(number), left: left.length, of: validators.length, hash };
}

// The chain was continued without a quorum, and the shopper has not accepted that. No signature can
// prove it; see views/continued.js.
export class NotAccepted extends Unproven {
  constructor(record, { genesis }) {
    const { block, left, of, hash } = record;
    super(
      `After block ${block}, this shop's chain was continued by ${left} of ${of} validators, fewer than a quorum, under the record ${hash}. Nothing later is proven. Reload the page to decide whether to continue.`,
    );
    this.words = this.message;
    this.record = record;
    this.genesis = genesis;
  }
}

const keptAs = ({ genesis }) => `chandlery continued ${genesis}`;

const acceptedOf = (anchor) => inBrowser.json(keptAs(anchor)) ?? [];

// Makes this browser trust the chain that continues from this record.
export const accept = ({ record, genesis }) =>
  inBrowser.set(
    keptAs({ genesis }),
    JSON.stringify([...acceptedOf({ genesis }), record.hash]),
  );

// Verifies a `qbft_getReceiptProof` result against `anchor`, {chainId, genesis, validators}.
// Returns {block, time, head, signed, of, succeeded, logs}, where `head` has JSON-RPC field names.
// Throws Unproven.
export function provenReceipt(proof, anchor) {
  let { validators } = anchor;
  for (const change of proof.changes) validators = provenChange(change, validators, anchor);
  const header = fromHex(proof.header);
  const fields = unrlp(header);
  const signed = signersOf(header, proof.certificate, validators, anchor);
  const key = rlp(minimalBytes(BigInt(proof.transactionIndex)));
  const nodes = new Map();
  keepNodes(nodes, proof.proof);
  const found = valueIn(nodes, fields[RECEIPTS_ROOT], key);
  check(found, "the proof shows that there is none");
  const [status, , , logs] = unrlp(found[0] >= 0xc0 ? found : found.slice(1));
  return {
    block: numberOf(fields[NUMBER]),
    time: numberOf(fields[TIMESTAMP]),
    head: {
      number: quantity(fields[NUMBER]),
      timestamp: quantity(fields[TIMESTAMP]),
      stateRoot: toHex(fields[STATE_ROOT]),
    },
    signed: signed.length,
    of: validators.length,
    succeeded: numberOf(status) === 1,
    logs: logs.map(([address, topics, data]) => ({
      address: toHex(address),
      topics: topics.map(toHex),
      data: toHex(data),
    })),
  };
}

// Verifies a genesis block against the hash `genesis`, and returns its validators.
export function provenFounders(first, told, genesis) {
  const digest = toHex(keccak_256(headerOf(first)));
  if (digest !== genesis) {
    const words = "The link names another chain than the one that answers here. Do not pay anything.";
    throw Object.assign(new Unproven("the nodes are of another chain than this shop"), { words });
  }
  const named = told.map((address) => address.toLowerCase());
  check(
    equal(digestOf(named), fromHex(first.extraData)),
    "the node names other validators than its chain has",
  );
  return named;
}

// Whether a node's receipt equals the verified one.
export function isSame(receipt, proven) {
  const plain = ({ address, topics, data }) => [address, ...topics, data].join();
  return (
    Number(receipt.blockNumber) === proven.block &&
    (receipt.status === "0x1") === proven.succeeded &&
    receipt.logs.map(plain).join(" ").toLowerCase() === proven.logs.map(plain).join(" ")
  );
}
