//! D-Bus message encoding, limited to what systemd and logind need: little-endian and a few types. Pure; `bus` does the
//! I/O.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DbusMessageType {
    #[default]
    Call = 1,
    Return = 2,
    Error = 3,
    Signal = 4,
}

/// Absent fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DbusMessage {
    pub kind: DbusMessageType,
    pub serial: u32,
    pub path: String,
    pub interface: String,
    pub member: String,
    pub destination: String,
    pub error: String,
    /// The serial of the call that this replies to.
    pub reply_to: u32,
    pub signature: String,
    /// The number of attached file descriptors.
    pub descriptors: u32,
    pub body: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
pub enum DbusArgument<'a> {
    Text(&'a str),
    Number(i32),
    Bool(bool),
    /// Properties of a systemd unit.
    Properties(&'a [UnitProperty]),
    /// An empty list of auxiliary units.
    NoUnits,
}

pub(crate) type UnitProperty = (&'static str, UnitPropertyValue);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnitPropertyValue {
    Bool(bool),
    U64(u64),
    Text(String),
    Texts(Vec<String>),
}

/// Codes of header fields.
const PATH: u8 = 1;
const INTERFACE: u8 = 2;
const MEMBER: u8 = 3;
const ERROR: u8 = 4;
const REPLY_TO: u8 = 5;
const DESTINATION: u8 = 6;
const SIGNATURE: u8 = 8;
const DESCRIPTORS: u8 = 9;

/// The fixed part of the header, including the length of the field array.
pub const FIXED_HEADER_LEN: usize = 16;
/// The bus allows larger messages, but logind sends none.
const MAX_MESSAGE_LEN: usize = 1 << 20;

fn pad(bytes: &mut Vec<u8>, alignment: usize) {
    bytes.resize(bytes.len().next_multiple_of(alignment), 0);
}

fn write_string(bytes: &mut Vec<u8>, text: &str) {
    pad(bytes, 4);
    bytes.extend(u32::try_from(text.len()).unwrap_or(0).to_le_bytes());
    bytes.extend(text.as_bytes());
    bytes.push(0);
}

/// Writes the length, then the elements at their type's alignment.
fn write_array(bytes: &mut Vec<u8>, alignment: usize, elements: impl FnOnce(&mut Vec<u8>)) {
    pad(bytes, 4);
    let length_at = bytes.len();
    bytes.extend([0; 4]);
    pad(bytes, alignment);
    let start = bytes.len();
    elements(bytes);
    let length = u32::try_from(bytes.len() - start).unwrap_or(0).to_le_bytes();
    if let Some(length_field) = bytes.get_mut(length_at..length_at + 4) {
        length_field.copy_from_slice(&length);
    }
}

/// Writes the name, then the signature and value.
fn write_property(bytes: &mut Vec<u8>, (name, value): &UnitProperty) {
    pad(bytes, 8);
    write_string(bytes, name);
    let signature: &[u8] = match value {
        UnitPropertyValue::Bool(_) => b"\x01b\0",
        UnitPropertyValue::U64(_) => b"\x01t\0",
        UnitPropertyValue::Text(_) => b"\x01s\0",
        UnitPropertyValue::Texts(_) => b"\x02as\0",
    };
    bytes.extend(signature);
    match value {
        UnitPropertyValue::Bool(value) => {
            pad(bytes, 4);
            bytes.extend(u32::from(*value).to_le_bytes());
        }
        UnitPropertyValue::U64(value) => {
            pad(bytes, 8);
            bytes.extend(value.to_le_bytes());
        }
        UnitPropertyValue::Text(value) => write_string(bytes, value),
        UnitPropertyValue::Texts(values) => write_array(bytes, 4, |bytes| {
            values.iter().for_each(|value| write_string(bytes, value))
        }),
    }
}

impl DbusMessage {
    pub fn call([destination, path, interface, member]: [&str; 4], arguments: &[DbusArgument<'_>]) -> Self {
        let mut call = Self {
            path: path.into(),
            interface: interface.into(),
            member: member.into(),
            destination: destination.into(),
            ..Default::default()
        };
        for argument in arguments {
            match argument {
                DbusArgument::Text(value) => {
                    call.signature.push('s');
                    write_string(&mut call.body, value);
                }
                DbusArgument::Number(value) => {
                    call.signature.push('i');
                    pad(&mut call.body, 4);
                    call.body.extend(value.to_le_bytes());
                }
                DbusArgument::Bool(value) => {
                    call.signature.push('b');
                    pad(&mut call.body, 4);
                    call.body.extend(u32::from(*value).to_le_bytes());
                }
                DbusArgument::Properties(properties) => {
                    call.signature.push_str("a(sv)");
                    write_array(&mut call.body, 8, |body| {
                        properties.iter().for_each(|one| write_property(body, one))
                    });
                }
                DbusArgument::NoUnits => {
                    call.signature.push_str("a(sa(sv))");
                    write_array(&mut call.body, 8, |_| ());
                }
            }
        }
        call
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut fields = Vec::new();
        let texts = [
            (PATH, 'o', &self.path),
            (INTERFACE, 's', &self.interface),
            (MEMBER, 's', &self.member),
            (ERROR, 's', &self.error),
            (DESTINATION, 's', &self.destination),
        ];
        for (code, kind, value) in texts.into_iter().filter(|(_, _, value)| !value.is_empty()) {
            pad(&mut fields, 8);
            fields.extend([code, 1, kind as u8, 0]);
            write_string(&mut fields, value);
        }
        for (code, value) in [(REPLY_TO, self.reply_to), (DESCRIPTORS, self.descriptors)] {
            if value > 0 {
                pad(&mut fields, 8);
                fields.extend([code, 1, b'u', 0]);
                fields.extend(value.to_le_bytes());
            }
        }
        if !self.signature.is_empty() {
            pad(&mut fields, 8);
            fields.extend([SIGNATURE, 1, b'g', 0, u8::try_from(self.signature.len()).unwrap_or(0)]);
            fields.extend(self.signature.as_bytes());
            fields.push(0);
        }
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(0).to_le_bytes();
        let mut bytes = vec![b'l', self.kind as u8, 0, 1];
        bytes.extend(length(&self.body));
        bytes.extend(self.serial.to_le_bytes());
        bytes.extend(length(&fields));
        bytes.extend(&fields);
        pad(&mut bytes, 8);
        bytes.extend(&self.body);
        bytes
    }

    /// The total length of the message that starts with `bytes`, which must hold at least `FIXED_HEADER_LEN` bytes.
    pub fn length(bytes: &[u8]) -> Result<usize, &'static str> {
        let mut reader = DbusReader { bytes, at: 0 };
        if reader.byte() != Some(b'l') {
            return Err("not a little-endian message");
        }
        reader.at = 4;
        let (body, _, fields) = (reader.read_u32(), reader.read_u32(), reader.read_u32());
        let (Some(body), Some(fields)) = (body, fields) else {
            return Err("truncated header");
        };
        let length = (FIXED_HEADER_LEN + fields as usize)
            .next_multiple_of(8)
            .saturating_add(body as usize);
        if length > MAX_MESSAGE_LEN {
            return Err("message too long");
        }
        Ok(length)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = DbusReader { bytes, at: 1 };
        let kind = match reader.byte()? {
            1 => DbusMessageType::Call,
            2 => DbusMessageType::Return,
            3 => DbusMessageType::Error,
            4 => DbusMessageType::Signal,
            _ => return None,
        };
        reader.at = 4;
        let body = reader.read_u32()? as usize;
        let mut message = Self {
            kind,
            serial: reader.read_u32()?,
            ..Default::default()
        };
        let end = reader.read_u32()? as usize + FIXED_HEADER_LEN;
        while reader.at < end {
            reader.align(8);
            let code = reader.byte()?;
            let signature = reader.signature()?;
            match (code, signature.as_str()) {
                (REPLY_TO, "u") => message.reply_to = reader.read_u32()?,
                (DESCRIPTORS, "u") => message.descriptors = reader.read_u32()?,
                (SIGNATURE, "g") => message.signature = reader.signature()?,
                (PATH, "o") => message.path = reader.text()?,
                (INTERFACE, "s") => message.interface = reader.text()?,
                (MEMBER, "s") => message.member = reader.text()?,
                (ERROR, "s") => message.error = reader.text()?,
                (DESTINATION, "s") => message.destination = reader.text()?,
                // The sender, and fields that later versions may add.
                (_, "s" | "o") => drop(reader.text()?),
                (_, "u") => drop(reader.read_u32()?),
                (_, "g") => drop(reader.signature()?),
                _ => return None,
            }
        }
        reader.align(8);
        message.body = bytes.get(reader.at..reader.at + body)?.to_vec();
        Some(message)
    }

    pub fn body_bool(&self) -> Option<bool> {
        let mut reader = DbusReader::new(&self.body);
        let value = reader.read_u32()?;
        (self.signature == "b").then_some(value != 0)
    }

    /// The body's first value if it is a string, as in errors.
    pub(crate) fn body_string(&self) -> Option<String> {
        let is_text = self.signature.starts_with('s');
        DbusReader::new(&self.body).text().filter(|_| is_text)
    }

    /// The body's strings and object paths, provided all other values are 32-bit.
    pub(crate) fn body_strings(&self) -> Option<Vec<String>> {
        let mut reader = DbusReader::new(&self.body);
        let mut texts = Vec::new();
        for kind in self.signature.chars() {
            match kind {
                's' | 'o' => texts.push(reader.text()?),
                'u' | 'i' | 'b' => drop(reader.read_u32()?),
                _ => return None,
            }
        }
        Some(texts)
    }

    /// The body as a variant holding a `u64`, as returned for a property.
    pub fn body_u64_variant(&self) -> Option<u64> {
        let mut reader = DbusReader::new(&self.body);
        let is_number = self.signature == "v" && reader.signature()? == "t";
        reader.align(8);
        let bytes = reader.take(8)?;
        is_number.then(|| bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
    }
}

struct DbusReader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> DbusReader<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    fn align(&mut self, alignment: usize) {
        self.at = self.at.next_multiple_of(alignment);
    }

    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let taken = self.bytes.get(self.at..self.at.checked_add(count)?)?;
        self.at += count;
        Some(taken)
    }

    fn byte(&mut self) -> Option<u8> {
        self.take(1)?.first().copied()
    }

    fn read_u32(&mut self) -> Option<u32> {
        self.align(4);
        let bytes: [u8; 4] = self.take(4)?.try_into().ok()?;
        Some(u32::from_le_bytes(bytes))
    }

    fn string(&mut self, length: usize) -> Option<String> {
        let text = std::str::from_utf8(self.take(length)?).ok()?;
        self.take(1)?;
        Some(text.to_owned())
    }

    fn text(&mut self) -> Option<String> {
        let length = self.read_u32()? as usize;
        self.string(length)
    }

    fn signature(&mut self) -> Option<String> {
        let length = usize::from(self.byte()?);
        self.string(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn call_encoding_matches_the_specification() {
        let mut hello = DbusMessage::call(
            ["a.b", "/c", "d.e", "F"],
            &[DbusArgument::Text("hi"), DbusArgument::Number(1)],
        );
        hello.serial = 7;
        let bytes = hello.encode();
        let head = [
            b'l', 1, 0, 1, 12, 0, 0, 0, 7, 0, 0, 0, 72, 0, 0, 0, PATH, 1, b'o', 0, 2, 0, 0, 0, b'/', b'c', 0, 0, 0, 0,
            0, 0, INTERFACE,
        ];
        assert_eq!(bytes[..head.len()], head);
        assert_eq!(bytes[bytes.len() - 12..], [2, 0, 0, 0, b'h', b'i', 0, 0, 1, 0, 0, 0]);
        assert_eq!(DbusMessage::length(&bytes), Ok(bytes.len()));
        assert_eq!(DbusMessage::decode(&bytes), Some(hello));
    }

    #[test]
    fn bodies_are_decoded_according_to_their_types() {
        let body = |signature: &str, body: &[u8]| DbusMessage {
            signature: signature.into(),
            body: body.to_vec(),
            ..Default::default()
        };
        assert_eq!(body("b", &[1, 0, 0, 0]).body_bool(), Some(true));
        assert_eq!(body("i", &[1, 0, 0, 0]).body_bool(), None);
        let delay = [1, b't', 0, 0, 0, 0, 0, 0, 0x40, 0x4b, 0x4c, 0, 0, 0, 0, 0];
        assert_eq!(body("v", &delay).body_u64_variant(), Some(5_000_000));
        assert_eq!(body("v", &delay[..9]).body_u64_variant(), None);
        assert_eq!(body("sas", &[1, 0, 0, 0, b'x', 0]).body_string().as_deref(), Some("x"));
        let job = [7, 0, 0, 0, 1, 0, 0, 0, b'/', 0, 0, 0, 1, 0, 0, 0, b'u', 0];
        assert_eq!(
            body("uos", &job).body_strings(),
            Some(vec!["/".to_owned(), "u".to_owned()])
        );
        assert_eq!(body("uos", &job[..12]).body_strings(), None);
    }

    #[test]
    fn properties_are_aligned_by_type() {
        let properties = [
            ("A", UnitPropertyValue::Bool(true)),
            ("B", UnitPropertyValue::U64(5)),
            ("C", UnitPropertyValue::Texts(vec!["x".into()])),
        ];
        let call = DbusMessage::call(
            ["a", "/", "i", "M"],
            &[DbusArgument::Properties(&properties), DbusArgument::NoUnits],
        );
        assert_eq!(call.signature, "a(sv)a(sa(sv))");
        let expected: [&[u8]; 8] = [
            &[62, 0, 0, 0, 0, 0, 0, 0],
            &[1, 0, 0, 0, b'A', 0, 1, b'b', 0, 0, 0, 0, 1, 0, 0, 0],
            &[1, 0, 0, 0, b'B', 0, 1, b't', 0, 0, 0, 0, 0, 0, 0, 0],
            &[5, 0, 0, 0, 0, 0, 0, 0],
            &[1, 0, 0, 0, b'C', 0, 2, b'a', b's', 0, 0, 0],
            &[6, 0, 0, 0, 1, 0, 0, 0, b'x', 0],
            &[0, 0],
            &[0, 0, 0, 0, 0, 0, 0, 0],
        ];
        let body: Vec<u8> = expected.concat();
        assert_eq!(call.body, body);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = DbusMessage::length(&bytes);
            if let Some(message) = DbusMessage::decode(&bytes) {
                let _ = (message.body_bool(), message.body_string(), message.body_strings(), message.body_u64_variant());
            }
        }
    }
}
