//! Encryption with a passphrase, in age's format: `age --decrypt` reads it too.

use std::io::{Read, Write};
use std::iter::once;
use std::path::Path;

use age::scrypt::{Identity, Recipient};
use age::secrecy::SecretString;
use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, Encryptor};
use anyhow::{Context, Result, anyhow, ensure};

/// The prefix of an age-encrypted file.
pub const AGE_MAGIC: &[u8] = b"age-encryption.org/";
/// The scrypt work factor (log2). It needs 64 MiB, which a small host can spare.
const WORK_FACTOR: u8 = 16;
/// The limit for files encrypted by other tools: 4 GiB.
const MAX_WORK_FACTOR: u8 = 22;

/// A passphrase, never printed.
pub struct Passphrase(SecretString);

impl Passphrase {
    /// Reads the passphrase from a one-line file.
    pub fn read(path: &Path) -> Result<Self> {
        let text = config_files::text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let line = text.trim_end_matches(['\r', '\n']);
        ensure!(
            !line.trim().is_empty() && !line.contains('\n'),
            "{}: the passphrase file must contain exactly one non-empty line",
            path.display()
        );
        Ok(Self(line.to_owned().into()))
    }

    pub fn new(text: String) -> Self {
        Self(text.into())
    }

    /// Wraps `output` in encryption. The caller must call `finish` on the result.
    pub fn encrypt<W: Write>(&self, output: W) -> Result<StreamWriter<W>> {
        let mut recipient = Recipient::new(self.0.clone());
        recipient.set_work_factor(WORK_FACTOR);
        Ok(Encryptor::with_recipients(once(&recipient as _))?.wrap_output(output)?)
    }

    pub fn decrypt<R: Read>(&self, input: R) -> Result<StreamReader<R>> {
        self.decrypt_within(input, MAX_WORK_FACTOR)
    }

    /// Only what Keelson has encrypted, so that a file in another cluster's bucket cannot exhaust a daemon's memory.
    pub(super) fn decrypt_own<R: Read>(&self, input: R) -> Result<StreamReader<R>> {
        self.decrypt_within(input, WORK_FACTOR)
    }

    fn decrypt_within<R: Read>(&self, input: R, max_work_factor: u8) -> Result<StreamReader<R>> {
        let mut identity = Identity::new(self.0.clone());
        identity.set_max_work_factor(max_work_factor);
        let decryptor = Decryptor::new(input)?;
        ensure!(
            decryptor.is_scrypt(),
            "the backup is encrypted with a key, not with a passphrase"
        );
        decryptor.decrypt(once(&identity as _)).map_err(|error| match error {
            DecryptError::DecryptionFailed | DecryptError::KeyDecryptionFailed | DecryptError::NoMatchingKeys => {
                anyhow!("wrong passphrase")
            }
            error => error.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passphrase_ignores_line_endings() {
        let directory = tempfile::tempdir().expect("folder");
        let path = directory.path().join("passphrase");
        let mut sealed = Vec::new();
        for (text, good) in [
            (&b"open sesame"[..], true),
            (b"open sesame\n", true),
            (b"\xef\xbb\xbfopen sesame\r\n", true),
            (b"", false),
            (b"\r\n", false),
            (b"open\nsesame\n", false),
        ] {
            std::fs::write(&path, text).expect("written");
            let read = Passphrase::read(&path);
            assert_eq!(read.is_ok(), good, "{text:?}");
            let Ok(passphrase) = read else { continue };
            if sealed.is_empty() {
                let mut writer = passphrase.encrypt(&mut sealed).expect("encrypts");
                writer.write_all(b"treasure").expect("written");
                writer.finish().expect("ended");
                assert!(sealed.starts_with(AGE_MAGIC));
            }
            let mut plain = String::new();
            let mut reader = passphrase.decrypt(&*sealed).expect("the same passphrase");
            reader.read_to_string(&mut plain).expect("decrypted");
            assert_eq!(plain, "treasure");
        }
        let other = Passphrase("open barley".to_owned().into()).decrypt(&*sealed).err();
        assert_eq!(other.expect("refused").to_string(), "wrong passphrase");
    }
}
