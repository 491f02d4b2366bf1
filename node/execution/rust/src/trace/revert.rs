//! Decodes the revert reason in a contract's return data.
//!
//! Sources: the Solidity documentation (Error(string) and Panic(uint256)); go-ethereum
//! accounts/abi/abi.go (UnpackRevert) for the message of each panic code.

use alloy_primitives::U256;

const ERROR: [u8; 4] = [0x08, 0xc3, 0x79, 0xa0];
const PANIC: [u8; 4] = [0x4e, 0x48, 0x7b, 0x71];

/// Returns the message of a Solidity Error or Panic, or `None` for other data.
pub fn revert_reason(output: &[u8]) -> Option<String> {
    let (selector, arguments) = output.split_first_chunk::<4>()?;
    match *selector {
        ERROR => {
            let start = word_at(arguments, 0)?;
            let length = word_at(arguments, start)?;
            let text = arguments.get(start.checked_add(32)?..)?.get(..length)?;
            let text = String::from_utf8_lossy(text);
            (!text.trim_matches('\0').is_empty()).then(|| text.into_owned())
        }
        PANIC => {
            let code = U256::from_be_slice(arguments.get(..32)?);
            let words = match u8::try_from(code) {
                Ok(0x00) => "generic panic",
                Ok(0x01) => "assert(false)",
                Ok(0x11) => "arithmetic underflow or overflow",
                Ok(0x12) => "division or modulo by zero",
                Ok(0x21) => "enum overflow",
                Ok(0x22) => "invalid encoded storage byte array accessed",
                Ok(0x31) => "out-of-bounds array access; popping on an empty array",
                Ok(0x32) => "out-of-bounds access of an array or bytesN",
                Ok(0x41) => "out of memory",
                Ok(0x51) => "uninitialized function",
                _ => return Some(format!("unknown panic code: {code:#x}")),
            };
            Some(words.into())
        }
        _ => None,
    }
}

/// Reads an ABI word that must fit in `usize`, such as an offset or a length.
fn word_at(arguments: &[u8], at: usize) -> Option<usize> {
    let word = arguments.get(at..at.checked_add(32)?)?;
    usize::try_from(U256::from_be_slice(word)).ok()
}
