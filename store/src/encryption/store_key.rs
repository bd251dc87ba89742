//! Loads the store's encryption key from a file or a command's output. The key never appears in
//! errors or logs.

use std::io::Read;
use std::time::Duration;

use api::config::EncryptionSection;

use crate::broker;
use crate::command::capture_output;
use crate::encryption::sealing::{KEY_BYTES, MasterKey, format_key_id};
use crate::error::StoreError;

/// Time limit for the key command, which has no terminal and so cannot prompt for a passphrase.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum bytes read from the file or command. Enough for a thousand keys.
const MAX_OUTPUT_BYTES: u64 = 80 << 10;

/// The store's configured encryption key, or several during a rotation. `Debug` shows only their
/// IDs.
#[derive(Clone)]
pub struct StoreKey {
    /// Never empty.
    pub(crate) keys: Vec<MasterKey>,
    /// The configuration that the keys were loaded from.
    pub(crate) config: EncryptionSection,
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
    pub fn load(config: &EncryptionSection) -> Result<Option<Self>, StoreError> {
        let (source, bytes) = match (&config.key_file, config.key_command.as_slice()) {
            // A sandboxed task gets the keys from its broker, the process that may read the key
            // file.
            _ if broker::is_installed() && *config != EncryptionSection::default() => {
                let keys = broker::request_value::<String>(&broker::BrokerRequest::StoreKey);
                let keys = keys.map_err(|error| StoreError::Settings(error.to_string()))?;
                ("the broker".to_owned(), keys.into_bytes())
            }
            (file, [program, arguments @ ..]) if file.as_os_str().is_empty() => {
                let source = format!("store.encryption.key_command `{program}`");
                let output = capture_output(program, arguments, COMMAND_TIMEOUT, MAX_OUTPUT_BYTES)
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
                    file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes)?;
                    Ok(bytes)
                });
                let bytes = bytes.map_err(|error| {
                    StoreError::Settings(format!(
                        "{source} cannot be read: {error}: copy the store's key to this host, or \
                         generate one for a new store with `openssl rand -hex 32`"
                    ))
                })?;
                (source, bytes)
            }
            _ => return Ok(None),
        };

        let config = config.clone();
        parse_keys(&bytes).map(|keys| Some(Self { keys, config })).ok_or_else(|| {
            StoreError::Settings(format!(
                "{source} provides {} bytes that are not a key, expected {} hexadecimal digits \
                 per line, or {} raw bytes: `openssl rand -hex 32` generates one",
                bytes.len(),
                2 * KEY_BYTES,
                KEY_BYTES
            ))
        })
    }

    /// Creates a key from raw bytes.
    pub fn from_bytes(bytes: [u8; KEY_BYTES]) -> Self {
        Self { keys: vec![MasterKey::new(bytes)], config: EncryptionSection::default() }
    }

    /// Identifies the first key without revealing it.
    pub fn id(&self) -> String {
        format_key_id(&self.keys[0].id())
    }
}

fn parse_keys(bytes: &[u8]) -> Option<Vec<MasterKey>> {
    if let Some(key) = parse_key(bytes) {
        return Some(vec![MasterKey::new(key)]);
    }

    let text = str::from_utf8(bytes).ok()?.trim_start_matches('\u{feff}');
    let keys = text.split_whitespace().map(|line| parse_key(line.as_bytes()).map(MasterKey::new));
    keys.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty())
}

fn parse_key(bytes: &[u8]) -> Option<[u8; KEY_BYTES]> {
    // 32 bytes of text are a passphrase or half a hex key, not a raw key. Random bytes look like
    // text only once in 10^14.
    let is_text = bytes.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
    if let Some(raw) = bytes.try_into().ok().filter(|_| !is_text) {
        return Some(raw);
    }

    let text = bytes.trim_ascii();
    let mut key = [0; KEY_BYTES];
    if text.len() != 2 * KEY_BYTES {
        return None;
    }

    for (byte, pair) in key.iter_mut().zip(text.as_chunks::<2>().0) {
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

    fn file_config(path: &Path) -> EncryptionSection {
        EncryptionSection { key_file: path.to_owned(), ..EncryptionSection::default() }
    }

    fn command_config(script: &str) -> EncryptionSection {
        let key_command = ["sh", "-c", script].map(str::to_owned).to_vec();
        EncryptionSection { key_command, ..EncryptionSection::default() }
    }

    fn loaded_key_id(config: &EncryptionSection) -> String {
        StoreKey::load(config).expect("loads").expect("a key").id()
    }

    #[test]
    fn loads_hex_or_raw_keys_from_a_file_or_command() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("key");
        let raw: [u8; 32] = std::array::from_fn(|i| i as u8);
        let expected = StoreKey::from_bytes(raw).id();

        for content in [HEX.as_bytes(), format!("{HEX}\n").as_bytes(), &raw[..]] {
            std::fs::write(&path, content).expect("written");
            assert_eq!(loaded_key_id(&file_config(&path)), expected);
        }

        assert_eq!(loaded_key_id(&command_config(&format!("echo {HEX}"))), expected);
        assert!(StoreKey::load(&EncryptionSection::default()).expect("nothing").is_none());
    }

    #[test]
    fn invalid_keys_are_rejected_without_leaking_them() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("key");
        let load_error =
            |config: &EncryptionSection| StoreKey::load(config).expect_err("refused").to_string();
        assert!(load_error(&file_config(&path)).contains("cannot be read"));

        let secret = "almost-a-secret";
        let passphrase = "correct horse battery stapler 1\n";
        assert_eq!(passphrase.len(), KEY_BYTES);
        for content in [secret, &HEX[..63], &HEX[..32], passphrase, &HEX.replace('0', "x"), ""] {
            std::fs::write(&path, content).expect("written");
            let message = load_error(&file_config(&path));
            assert!(message.contains("expected 64 hexadecimal digits"), "{message}");
            assert!(content.is_empty() || !message.contains(content), "{message}");
        }

        let message = load_error(&command_config(&format!("echo {secret}; exit 3")));
        assert!(message.contains("exit status: 3") && !message.contains(secret), "{message}");
        let message = load_error(&command_config("true"));
        assert!(message.contains("provides 0 bytes"), "{message}");

        let missing_program = EncryptionSection {
            key_command: vec!["/no/such/program".into()],
            ..EncryptionSection::default()
        };
        assert!(load_error(&missing_program).contains("cannot be started"));
    }

    #[test]
    fn hanging_command_is_killed_with_its_children() {
        let timeout = Duration::from_millis(200);
        let run_script = |script: &str| {
            capture_output("sh", &["-c".to_owned(), script.to_owned()], timeout, MAX_OUTPUT_BYTES)
        };

        // This command closes its stdout and keeps running.
        let message = run_script("exec 1>&-; exec sleep 3600").expect_err("it does not exit");
        assert!(message.contains("did not finish"), "{message}");

        // The command's children are killed too. One child holds a FIFO open, so the reader sees
        // the end of the file only once that child is dead.
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("fifo");
        let status = Command::new("mkfifo").arg(&path).status().expect("it starts");
        assert!(status.success());
        let (sender, exit_receiver) = mpsc::channel();
        let fifo = path.clone();
        thread::spawn(move || {
            let mut fifo_reader = std::fs::File::open(fifo).expect("opens once it is written to");
            let _ = fifo_reader.read_to_end(&mut Vec::new());
            sender.send(()).expect("awaited");
        });

        let script = format!("sleep 3600 > '{}' | sleep 3600", path.display());
        run_script(&script).expect_err("no answer");
        exit_receiver
            .recv_timeout(Duration::from_secs(60))
            .expect("the first part of the pipe is gone");
    }
}
