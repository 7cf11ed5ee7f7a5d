//! Compression with zstd, and then encryption in the age format. Not here: what the objects contain (`format`).

use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use age::{DecryptError, Decryptor, Encryptor, pq, x25519};
use bytes::Bytes;
use zstd::zstd_safe::CParameter;

use crate::Error;

/// At the default level, 3, compression is half of what the archive costs a busy member.
const ZSTD_LEVEL: i32 = 1;
/// Without encryption, nothing else shows an altered byte.
const CHECKSUM: CParameter = CParameter::ChecksumFlag(true);
/// The limit of a small object after decompression. The largest are segments with a single large request.
const CONTENT_MAX: u64 = 1 << 30;

/// The keys of an archive. The first encrypts, and all decrypt.
#[derive(Clone)]
pub struct Codec(Vec<Key>);

#[derive(Clone)]
struct Key {
    secret: Arc<dyn age::Identity + Send + Sync>,
    public: Arc<dyn age::Recipient + Send + Sync>,
}

impl Key {
    /// Reads a key of `age-keygen`, with or without `-pq`.
    fn parse(line: &str) -> Option<Self> {
        if let Ok(key) = line.parse::<x25519::Identity>() {
            return Some(Self { public: Arc::new(key.to_public()), secret: Arc::new(key) });
        }
        let key: pq::Identity = line.parse().ok()?;
        Some(Self { public: Arc::new(key.to_public()), secret: Arc::new(key) })
    }
}

impl Codec {
    /// For an archive that is not encrypted.
    pub fn unencrypted() -> Self {
        Self(Vec::new())
    }

    /// Reads a file of `age-keygen`, or several in a row. An error never quotes the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let lines = text.lines().map(str::trim).zip(1..);
        let keys = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
        let parse = |(line, number): (&str, u32)| {
            Key::parse(line).ok_or_else(|| {
                format!("line {number} is not a secret key of age (AGE-SECRET-KEY-...); make one with age-keygen")
            })
        };
        match keys.map(parse).collect::<Result<Vec<_>, _>>()? {
            keys if keys.is_empty() => Err("it has no key; make one with age-keygen".into()),
            keys => Ok(Self(keys)),
        }
    }

    /// Whether there is a key.
    pub fn is_encrypted(&self) -> bool {
        !self.0.is_empty()
    }

    /// The key that encrypts alone, if there are others.
    pub(crate) fn without_old_keys(&self) -> Option<Self> {
        (self.0.len() > 1).then(|| Self(self.0[..1].to_vec()))
    }

    /// Encodes a small object. `buffer` takes its compressed form.
    pub(crate) fn encode_all(&self, content: &[u8], buffer: &mut Vec<u8>) -> Bytes {
        let frame = compress(content, buffer);
        // With room for the header of age, and its 16 bytes for each 64 KiB.
        let mut out = Vec::with_capacity(frame.len() + frame.len() / 4096 + 4096);
        self.encrypt(&mut out, &mut |out| out.write_all(frame)).expect("memory takes any bytes");
        out.into()
    }

    /// Encrypts the frames that `write` writes.
    pub(crate) fn encrypt(
        &self,
        out: &mut dyn Write,
        write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(key) = self.0.first() else { return write(out) };
        let encryptor = Encryptor::with_recipients([&*key.public as _].into_iter());
        let mut encrypted = encryptor.map_err(io::Error::other)?.wrap_output(out)?;
        write(&mut encrypted)?;
        encrypted.finish().map(drop)
    }

    /// The content of the object with this name. A read fails if the object is cut or altered.
    pub(crate) fn decode<'a>(
        &self,
        name: &str,
        mut object: Box<dyn Read + 'a>,
    ) -> Result<impl Read + 'a, Error> {
        if self.is_encrypted() {
            let decryptor = Decryptor::new_buffered(BufReader::with_capacity(1 << 17, object));
            let keys = self.0.iter().map(|key| &*key.secret as _);
            object = match decryptor.and_then(|decryptor| decryptor.decrypt(keys)) {
                Ok(reader) => Box::new(reader),
                Err(DecryptError::NoMatchingKeys) => {
                    let why = format!(
                        "the key does not decrypt {name}: it is the wrong key, or the object was altered"
                    );
                    return Err(Error::Key(why));
                }
                Err(why) => return Err(Error::damaged(name, why)),
            };
        }
        zstd::Decoder::new(object).map_err(|why| Error::damaged(name, why))
    }

    pub(crate) fn decode_all(&self, name: &str, object: &[u8]) -> Result<Bytes, Error> {
        let mut content = Vec::new();
        let mut reader = self.decode(name, Box::new(object))?.take(CONTENT_MAX);
        match reader.read_to_end(&mut content) {
            Ok(size) if (size as u64) < CONTENT_MAX => Ok(content.into()),
            Ok(_) => Err(Error::damaged(name, "it is too large")),
            Err(why) => Err(Error::damaged(name, why)),
        }
    }
}

/// Makes one frame in `buffer`. A stream would cost zstd a copy, and a slower search across the pieces.
pub(crate) fn compress<'b>(content: &[u8], buffer: &'b mut Vec<u8>) -> &'b [u8] {
    buffer.clear();
    buffer.reserve(zstd::zstd_safe::compress_bound(content.len()));
    let compressed = zstd::bulk::Compressor::new(ZSTD_LEVEL).and_then(|mut compressor| {
        compressor.set_parameter(CHECKSUM)?;
        compressor.compress_to_buffer(content, buffer)
    });
    &buffer[..compressed.expect("the buffer has room")]
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    const X25519: &str =
        "AGE-SECRET-KEY-1N78F27GDWKFVKKUSP749MAW2D8D8EAVQVR2R2FHWM7RA7L3CR9JQNY3LVQ";

    fn new_key() -> String {
        pq::Identity::generate().to_string().expose_secret().to_owned()
    }

    #[test]
    fn no_cut_and_no_flipped_byte_changes_the_content() {
        for codec in [Codec::unencrypted(), Codec::parse(X25519).unwrap()] {
            let object = codec.encode_all(b"some content", &mut vec![]).to_vec();
            assert_eq!(codec.decode_all("o", &object).unwrap(), "some content");
            for at in 1..object.len() {
                assert!(codec.decode_all("o", &object[..at]).is_err(), "cut at {at}");
                let mut altered = object.clone();
                altered[at] ^= 1;
                // A bit of zstd's header may only change the size of its window.
                let content = codec.decode_all("o", &altered);
                assert!(
                    content.as_ref().map_or_else(Error::is_unreadable, |c| c == "some content")
                );
            }
        }
    }

    #[test]
    fn the_first_key_encrypts_and_all_decrypt() {
        let new = new_key();
        let keys = [format!("{new}\n{X25519}"), X25519.into(), new];
        let [both, old, new] = keys.map(|text| Codec::parse(&text).unwrap());
        assert!(both.decode_all("o", &old.encode_all(b"x", &mut vec![])).is_ok());
        assert!(new.decode_all("o", &both.encode_all(b"x", &mut vec![])).is_ok());
        assert!(matches!(
            old.decode_all("o", &both.encode_all(b"x", &mut vec![])),
            Err(Error::Key(_))
        ));
        assert!(both.decode_all("o", &Codec::unencrypted().encode_all(b"x", &mut vec![])).is_err());
    }

    #[test]
    fn a_bad_key_file_is_not_quoted() {
        let why = Codec::parse("# created\n\nAGE-SECRET-KEY-1SECRET\n").err().unwrap();
        assert!(why.starts_with("line 3 ") && !why.contains("1SECRET"), "{why}");
        assert!(Codec::parse("# nothing\n").is_err());
    }
}
