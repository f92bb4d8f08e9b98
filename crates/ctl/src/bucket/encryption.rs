//! Encrypts objects in the [age format](https://age-encryption.org/v1), so that `age --decrypt`
//! reads them too. Files of any size are streamed.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read, Seek as _, Write};
use std::path::Path;
use std::rc::Rc;

use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient};

use super::cache::{temporary_directory, temporary_file};
use crate::failure::Failure;

const MAGIC: &[u8] = b"age-encryption.org/";

/// The size of age's chunks.
const READ_BYTES: u64 = 64 << 10;

/// The keys in one file. Each of them can decrypt a new object.
pub struct Key {
    recipients: Vec<Box<dyn Recipient + Send>>,
    identities: Vec<Box<dyn Identity + Send + Sync>>,
}

impl Key {
    pub fn read(path: &Path) -> Result<Key, Failure> {
        let text = fs::read(path).map_err(Failure::file(path))?;
        Key::parse(&text).map_err(|error| {
            Failure::bad_args(format!("{} is not a key from age-keygen: {error}", path.display()))
        })
    }

    fn parse(text: &[u8]) -> Result<Key, Box<dyn std::error::Error>> {
        let text = cored_config::encoding::decode(text)?;
        let text = text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
        let file = IdentityFile::from_buffer(text.as_bytes())?;
        let key = Key { recipients: file.to_recipients()?, identities: file.into_identities()? };
        key.encryptor()?;
        Ok(key)
    }

    fn encryptor(&self) -> io::Result<Encryptor> {
        let recipients = self.recipients.iter().map(|it| it.as_ref() as &dyn Recipient);
        Encryptor::with_recipients(recipients).map_err(io::Error::other)
    }
}

/// Reads a file as the parts of its object.
pub struct Parts<R> {
    file: R,
    /// `None` without a key, and after the end of the file.
    encryptor: Option<StreamWriter<SharedBuffer>>,
    output: SharedBuffer,
}

/// The encryptor owns its output, and offers no access to it.
#[derive(Clone, Default)]
struct SharedBuffer(Rc<RefCell<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<R: Read> Parts<R> {
    pub fn new(file: R, key: Option<&Key>) -> io::Result<Parts<R>> {
        let output = SharedBuffer::default();
        let encryptor = match key {
            Some(key) => Some(key.encryptor()?.wrap_output(output.clone())?),
            None => None,
        };
        Ok(Parts { file, encryptor, output })
    }

    /// The next `len_bytes`, or fewer at the end. Some stores require parts of equal size.
    pub fn next(&mut self, len_bytes: u64) -> io::Result<Vec<u8>> {
        while (self.output.0.borrow().len() as u64) < len_bytes {
            let mut input = (&mut self.file).take(READ_BYTES);
            let read_bytes = match &mut self.encryptor {
                Some(encryptor) => io::copy(&mut input, encryptor)?,
                None => io::copy(&mut input, &mut self.output)?,
            };
            if read_bytes == 0 {
                if let Some(encryptor) = self.encryptor.take() {
                    encryptor.finish()?;
                }
                break;
            }
        }
        let mut part = self.output.0.take();
        let rest = part.split_off(part.len().min(len_bytes as usize));
        self.output.0.replace(rest);
        Ok(part)
    }
}

/// Returns the content of `raw`, a copy of the object at `url`. Fails unless the object is encrypted
/// exactly if there is a key.
pub fn unwrap(mut raw: File, key: Option<&Key>, url: &str) -> Result<File, Failure> {
    let rejected = |why| Err(Failure::Rejected(format!("{url} {why}")));
    let corrupt = |why| Err(Failure::Corrupt { path: url.into(), why });
    raw.rewind().map_err(Failure::file(url.as_ref()))?;
    let mut input = BufReader::new(raw);
    let is_encrypted = input.fill_buf().map_err(Failure::file(url.as_ref()))?.starts_with(MAGIC);
    let key = match key {
        None if is_encrypted => return rejected("is encrypted, and needs a --key-file"),
        None => return Ok(input.into_inner()),
        Some(_) if !is_encrypted => return rejected("is not encrypted, but there is a --key-file"),
        Some(key) => key,
    };
    let identities = key.identities.iter().map(|it| it.as_ref() as &dyn Identity);
    let mut plain = match Decryptor::new_buffered(input).and_then(|it| it.decrypt(identities)) {
        Ok(plain) => plain,
        Err(DecryptError::NoMatchingKeys) => return rejected("is encrypted with another key"),
        Err(error) => return corrupt(error.to_string()),
    };
    let mut output = temporary_file()?;
    match io::copy(&mut plain, &mut output) {
        Ok(_) => Ok(output),
        Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
            corrupt(error.to_string())
        }
        Err(error) => Err(Failure::file(&temporary_directory())(error)),
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    fn new_key() -> Key {
        let text = age::pq::Identity::generate().to_string();
        Key::parse(text.expose_secret().as_bytes()).expect("a valid key")
    }

    #[test]
    fn only_the_whole_object_with_its_key_gives_the_file() {
        let content = b"secret".repeat(30_000);
        let key = new_key();
        let mut parts = Parts::new(&content[..], Some(&key)).expect("a file");
        let parts = [(); 4].map(|()| parts.next(70_000).expect("read"));
        assert!(matches!(parts.each_ref().map(Vec::len), [70_000, 70_000, 40_001..70_000, 0]));
        let object = parts.concat();

        let read = |object: &[u8], key| {
            let mut raw = temporary_file().expect("a file");
            raw.write_all(object).expect("written");
            unwrap(raw, key, "it").map(|file| crate::file::map(&file).expect("a file"))
        };
        assert!(read(&object, Some(&key)).expect("decrypted") == content);
        let other = new_key();
        for (object, key, code, text) in [
            (&object[..], None, 1, "needs a --key-file"),
            (&object[..], Some(&other), 1, "another key"),
            (&content[..], Some(&key), 1, "not encrypted"),
            (&object[..140_000], Some(&key), 19, "it: "),
        ] {
            let failure = read(object, key).map(drop).expect_err("rejected");
            assert!(failure.code() == code && failure.to_string().contains(text), "{failure}");
        }
    }
}
