//! Reads which object and version some bytes are, even if the rest of them cannot be decoded.

use api::ObjectKey;
use api::codec::Error;
use api::codec::wire::{Payload, WireReader};
use serde::Deserialize;

// Protobuf field numbers: of the metadata in every kind, and then within `ObjectMeta`.
const METADATA: u32 = 1;
const NAME: u32 = 1;
const NAMESPACE: u32 = 3;
const UID: u32 = 5;
const RESOURCE_VERSION: u32 = 6;

#[derive(Debug, PartialEq)]
pub(crate) struct ObjectIdentity {
    pub key: ObjectKey,
    pub uid: String,
    pub resource_version: String,
}

impl ObjectIdentity {
    pub(crate) fn from_message(message: &[u8]) -> Result<Self, Error> {
        let parts = occurrences(message, METADATA)?;
        let text = |number| {
            // Protobuf merges the occurrences of a message, and the last value of a string wins.
            let mut last = None;
            for part in &parts {
                last = occurrences(part, number)?.pop().or(last);
            }
            Ok::<_, Error>(String::from_utf8_lossy(last.unwrap_or_default()).into_owned())
        };
        Ok(Self {
            key: ObjectKey::new(text(NAMESPACE)?, text(NAME)?),
            uid: text(UID)?,
            resource_version: text(RESOURCE_VERSION)?,
        })
    }

    pub(crate) fn from_json(json: &[u8]) -> Result<Self, Error> {
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        struct Metadata {
            namespace: String,
            name: String,
            uid: String,
            resource_version: String,
        }
        #[derive(Deserialize)]
        struct Envelope {
            #[serde(default)]
            metadata: Metadata,
        }
        let Envelope { metadata } = serde_json::from_slice(json).map_err(|error| Error::Json(error.to_string()))?;
        Ok(Self {
            key: ObjectKey::new(metadata.namespace, metadata.name),
            uid: metadata.uid,
            resource_version: metadata.resource_version,
        })
    }
}

/// The payloads of a length-delimited field.
pub(crate) fn occurrences(message: &[u8], number: u32) -> Result<Vec<&[u8]>, Error> {
    let malformed = |reason| Error::Proto {
        message: "ObjectMeta",
        reason,
    };
    let mut reader = WireReader::new(message);
    let mut found = Vec::new();
    while let Some((tag, payload)) = reader.field().map_err(malformed)? {
        if let Payload::Bytes(bytes) = payload
            && tag == number
        {
            found.push(bytes);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use api::Object;
    use api::core::v1::ConfigMap;
    use serde_json::json;

    use super::*;

    #[test]
    fn identity_is_read_despite_other_invalid_metadata() {
        let expected = ObjectIdentity {
            key: ObjectKey::new("shop", "a"),
            uid: "u".into(),
            resource_version: "7".into(),
        };
        let mut object = json!({"metadata": {"namespace": "shop", "name": "a", "uid": "u", "resourceVersion": "7"}});
        let mut message = ConfigMap::from_value(object.clone()).unwrap().encode();
        // More metadata, with a number in place of the labels.
        message.extend(b"\x0a\x02\x58\x01");
        assert!(ConfigMap::decode(&message).is_err());
        assert_eq!(ObjectIdentity::from_message(&message).unwrap(), expected);
        object["metadata"]["labels"] = 1.into();
        assert_eq!(
            ObjectIdentity::from_json(object.to_string().as_bytes()).unwrap(),
            expected
        );
    }
}
