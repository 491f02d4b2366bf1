//! Writes JSON objects directly into a buffer.
//!
//! For responses with thousands of entries, building a tree of values first takes
//! several times the time and memory. Names and strings are not escaped, so they must
//! not need it.

use std::io::Write;

use alloy_primitives::hex;

/// A writer for one JSON object.
pub struct Object<'a> {
    pub out: &'a mut Vec<u8>,
    is_first: bool,
}

impl<'a> Object<'a> {
    pub fn begin(out: &'a mut Vec<u8>) -> Self {
        out.push(b'{');
        Self { out, is_first: true }
    }

    /// Continues an object that already has members and has not been closed.
    pub fn resume(out: &'a mut Vec<u8>) -> Self {
        Self { out, is_first: false }
    }

    pub fn name(&mut self, name: &str) {
        if !std::mem::take(&mut self.is_first) {
            self.out.push(b',');
        }
        self.out.push(b'"');
        self.out.extend_from_slice(name.as_bytes());
        self.out.extend_from_slice(b"\":");
    }

    /// Writes a number as an Ethereum quantity, which is a hex string.
    pub fn number(&mut self, name: &str, value: impl Into<u128>) {
        self.name(name);
        // Writing to a vector does not fail.
        let _ = write!(self.out, "\"{:#x}\"", value.into());
    }

    /// Writes an unquoted value, such as a number or a boolean.
    pub fn plain(&mut self, name: &str, value: impl std::fmt::Display) {
        self.name(name);
        let _ = write!(self.out, "{value}");
    }

    pub fn text(&mut self, name: &str, value: impl std::fmt::Display) {
        self.name(name);
        let _ = write!(self.out, "\"{value}\"");
    }

    pub fn data(&mut self, name: &str, value: &[u8]) {
        self.name(name);
        write_data(self.out, value);
    }

    pub fn maybe(&mut self, name: &str, value: Option<&[u8]>) {
        match value {
            Some(value) => self.data(name, value),
            None => self.plain(name, "null"),
        }
    }

    /// Writes an array, calling `write` for each item.
    pub fn list<T>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Vec<u8>, T),
    ) {
        self.name(name);
        self.out.push(b'[');
        for (at, item) in items.into_iter().enumerate() {
            if at > 0 {
                self.out.push(b',');
            }
            write(self.out, item);
        }
        self.out.push(b']');
    }

    pub fn end(self) {
        self.out.push(b'}');
    }
}

/// Writes bytes as a hex string.
pub fn write_data(out: &mut Vec<u8>, value: &[u8]) {
    out.extend_from_slice(b"\"0x");
    let start = out.len();
    out.resize(start + 2 * value.len(), 0);
    // This cannot fail, because the slice has exactly the right length.
    let _ = hex::encode_to_slice(value, &mut out[start..]);
    out.push(b'"');
}
