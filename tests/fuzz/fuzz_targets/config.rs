//! Fuzzes the parser of the configuration file. Valid settings must give the same configuration
//! after they are written as YAML, as the root service does, and read again.
#![no_main]

use libfuzzer_sys::fuzz_target;
use prismesh::internal::config::{Config, ConfigError, Settings};

fn load(file: &[u8]) -> Result<(Config, Settings), ConfigError> {
    let settings = Settings::from_yaml("config.yaml".as_ref(), file)?;
    Ok((settings.validate(Some("node"))?, settings))
}

fuzz_target!(|bytes: &[u8]| {
    match load(bytes) {
        Ok((config, settings)) => {
            let written = settings.to_yaml();
            let again = load(written.as_bytes()).map(|(config, _)| config);
            assert_eq!(again, Ok(config), "{written}");
        }
        Err(error) => assert!(
            !error.to_string().contains('\n'),
            "an error is one line: {error}"
        ),
    }
});
