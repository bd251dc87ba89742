//! Loads the store's encryption key from a file or from the output of a command. The key is never
//! shown.

use std::io::Read;
use std::time::Duration;

use api::config::EncryptionSection;

use crate::broker;
use crate::command::output_of;
use crate::encryption::sealing::{KEY_BYTES, MasterKey, id_text};
use crate::error::StoreError;

/// Time for the command, which has no terminal and so cannot ask for a passphrase.
const COMMAND_WAIT: Duration = Duration::from_secs(30);
/// Bytes that are read of a file or output. Enough for a thousand keys.
const OUTPUT_BYTES_MAX: u64 = 80 << 10;

/// The key that a store is encrypted under, or several while it is renewed. `Debug` shows only their ids.
#[derive(Clone)]
pub struct StoreKey {
    /// At least one.
    pub(crate) keys: Vec<MasterKey>,
    /// Where they come from.
    pub(crate) section: EncryptionSection,
}

impl std::fmt::Debug for StoreKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("StoreKey").field(&self.keys).finish()
    }
}

impl StoreKey {
    /// Loads the configured key. `None` if there is none.
    ///
    /// # Errors
    /// If the file or command does not provide a key. The error does not contain their content.
    pub fn load(section: &EncryptionSection) -> Result<Option<Self>, StoreError> {
        let (source, bytes) = match (&section.key_file, section.key_command.as_slice()) {
            _ if broker::is_installed() && *section != EncryptionSection::default() => {
                let keys = broker::value::<String>(&broker::Request::StoreKey);
                let keys = keys.map_err(|error| StoreError::Settings(error.to_string()))?;
                ("the broker".to_owned(), keys.into_bytes())
            }
            (file, [program, arguments @ ..]) if file.as_os_str().is_empty() => {
                let source = format!("store.encryption.key_command `{program}`");
                let output = output_of(program, arguments, COMMAND_WAIT, OUTPUT_BYTES_MAX)
                    .map_err(|problem| {
                        StoreError::Settings(format!(
                            "{source}: {problem}: run it by hand to see why"
                        ))
                    })?;
                (source, output)
            }
            (file, _) if !file.as_os_str().is_empty() => {
                let source = format!("store.encryption.key_file `{}`", file.display());
                let bytes = std::fs::File::open(file).and_then(|file| {
                    let mut bytes = Vec::new();
                    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
                    Ok(bytes)
                });
                let bytes = bytes.map_err(|error| {
                    StoreError::Settings(format!(
                        "{source} cannot be read: {error}: copy the store's key to this host, or \
                         make one for a new store with `openssl rand -hex 32`"
                    ))
                })?;
                (source, bytes)
            }
            _ => return Ok(None),
        };
        let section = section.clone();
        parse_all(&bytes).map(|keys| Some(Self { keys, section })).ok_or_else(|| {
            StoreError::Settings(format!(
                "{source} provides {} bytes that are not a key, expected {} hexadecimal digits in each \
                 line, or {} raw bytes: `openssl rand -hex 32` makes one",
                bytes.len(),
                2 * KEY_BYTES,
                KEY_BYTES
            ))
        })
    }

    /// A key from its bytes.
    pub fn from_bytes(bytes: [u8; KEY_BYTES]) -> Self {
        Self { keys: vec![MasterKey::new(bytes)], section: EncryptionSection::default() }
    }

    /// Identifies the first key without revealing it.
    pub fn id(&self) -> String {
        id_text(&self.keys[0].id())
    }
}

fn parse_all(bytes: &[u8]) -> Option<Vec<MasterKey>> {
    if let Some(key) = parse(bytes) {
        return Some(vec![MasterKey::new(key)]);
    }
    let text = str::from_utf8(bytes).ok()?.trim_start_matches('\u{feff}');
    let keys = text.split_whitespace().map(|line| parse(line.as_bytes()).map(MasterKey::new));
    keys.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty())
}

fn parse(bytes: &[u8]) -> Option<[u8; KEY_BYTES]> {
    // Text of this length is a passphrase or half a key. Random bytes are text only once in 10^14.
    let is_text = bytes.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
    if let Some(raw) = bytes.try_into().ok().filter(|_| !is_text) {
        return Some(raw);
    }
    let text = bytes.trim_ascii();
    let mut key = [0; KEY_BYTES];
    if text.len() != 2 * KEY_BYTES {
        return None;
    }
    for (byte, pair) in key.iter_mut().zip(text.chunks_exact(2)) {
        let digit = |digit: u8| (digit as char).to_digit(16).and_then(|d| u8::try_from(d).ok());
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(key)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191A1B1C1D1E1F";

    fn file(path: &Path) -> EncryptionSection {
        EncryptionSection { key_file: path.to_owned(), ..EncryptionSection::default() }
    }

    fn command(script: &str) -> EncryptionSection {
        let key_command = ["sh", "-c", script].map(str::to_owned).to_vec();
        EncryptionSection { key_command, ..EncryptionSection::default() }
    }

    fn id(section: &EncryptionSection) -> String {
        StoreKey::load(section).expect("loads").expect("a key").id()
    }

    #[test]
    fn a_key_is_loaded_from_a_file_or_a_command_as_digits_or_bytes() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("key");
        let raw: [u8; 32] = std::array::from_fn(|i| i as u8);
        let expected = StoreKey::from_bytes(raw).id();
        for content in [HEX.as_bytes(), format!("{HEX}\n").as_bytes(), &raw[..]] {
            std::fs::write(&path, content).expect("written");
            assert_eq!(id(&file(&path)), expected);
        }
        assert_eq!(id(&command(&format!("echo {HEX}"))), expected);
        assert!(StoreKey::load(&EncryptionSection::default()).expect("nothing").is_none());
    }

    #[test]
    fn anything_else_is_refused_and_not_shown() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("key");
        let refused =
            |section: &EncryptionSection| StoreKey::load(section).expect_err("refused").to_string();
        assert!(refused(&file(&path)).contains("cannot be read"));
        let secret = "almost-a-secret";
        let phrase = "correct horse battery stapler 1\n";
        assert_eq!(phrase.len(), KEY_BYTES);
        for content in [secret, &HEX[..63], &HEX[..32], phrase, &HEX.replace('0', "x"), ""] {
            std::fs::write(&path, content).expect("written");
            let text = refused(&file(&path));
            assert!(text.contains("expected 64 hexadecimal digits"), "{text}");
            assert!(content.is_empty() || !text.contains(content), "{text}");
        }
        let text = refused(&command(&format!("echo {secret}; exit 3")));
        assert!(text.contains("exit status: 3") && !text.contains(secret), "{text}");
        let text = refused(&command("true"));
        assert!(text.contains("provides 0 bytes"), "{text}");
        let absent = EncryptionSection {
            key_command: vec!["/no/such/program".into()],
            ..EncryptionSection::default()
        };
        assert!(refused(&absent).contains("cannot be started"));
    }

    #[test]
    fn a_command_that_does_not_end_is_killed_with_its_child_processes() {
        let wait = Duration::from_millis(200);
        let sh = |script: &str| {
            output_of("sh", &["-c".to_owned(), script.to_owned()], wait, OUTPUT_BYTES_MAX)
        };
        // It closes its output and keeps running.
        let text = sh("exec 1>&-; exec sleep 3600").expect_err("it does not end");
        assert!(text.contains("did not end"), "{text}");
        // The processes that it started are killed, too.
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("fifo");
        let made = Command::new("mkfifo").arg(&path).status().expect("it starts");
        assert!(made.success());
        let (sender, gone) = mpsc::channel();
        let fifo = path.clone();
        thread::spawn(move || {
            let mut held = std::fs::File::open(fifo).expect("opens once it is written to");
            let _ = held.read_to_end(&mut Vec::new());
            sender.send(()).expect("awaited");
        });
        let script = format!("sleep 3600 > '{}' | sleep 3600", path.display());
        sh(&script).expect_err("no answer");
        gone.recv_timeout(Duration::from_secs(60)).expect("the first part of the pipe is gone");
    }
}
