//! Ownership and permission checks. Other users must not be able to read a secret, or to modify the
//! agent's state files.

use std::path::Path;

use super::error::InvalidValue;
use crate::support::text::shell_word;
use crate::world::Access;

const ROOT: u32 = 0;
const WRITE_BY_OTHERS: u32 = 0o002;
const ANY_BY_OTHERS: u32 = 0o007;
const WRITE_BY_GROUP: u32 = 0o020;
const ANY_BY_GROUP: u32 = 0o070;

/// Checks the owner and permissions of a secret file. `user` is the UID that runs prismesh.
///
/// The file and the links that lead to it must belong to root or to `user`. Only the owner may
/// write or read the file. If root is the owner, the file's group may read too, because root has
/// chosen that group.
pub(crate) fn secret(path: &Path, access: &Access, user: u32) -> Result<(), InvalidValue> {
    owners(path, access, user)?;
    let Access { owner, mode, .. } = *access;
    let forbidden = ANY_BY_OTHERS
        | if owner == ROOT {
            WRITE_BY_GROUP
        } else {
            ANY_BY_GROUP
        };
    if mode & forbidden != 0 {
        // If root owns the file and prismesh runs as another user, prismesh can read it only
        // through the group, so suggest 640.
        let wanted = if owner == user { "600" } else { "640" };
        return Err(InvalidValue::new(
            format!("{} is open to others (mode {mode:04o})", path.display()),
            format!("chmod {wanted} {}", shell_word(path)),
        ));
    }
    Ok(())
}

/// Rejects a state file that another user could have written: one that is world-writable, or that
/// belongs to neither root nor `user`.
pub(crate) fn state_file(path: &Path, access: &Access, user: u32) -> Result<(), InvalidValue> {
    owners(path, access, user)?;
    if access.mode & WRITE_BY_OTHERS != 0 {
        let problem = format!("{} can be written by others", path.display());
        return Err(InvalidValue::new(problem, "delete it"));
    }
    Ok(())
}

/// Checks that a file, and each link on its path, belongs to root or to `user`.
pub(super) fn owners(path: &Path, access: &Access, user: u32) -> Result<(), InvalidValue> {
    let mut owners = access.link_owners.iter().chain([&access.owner]);
    match owners.find(|owner| ![ROOT, user].contains(owner)) {
        Some(owner) => Err(InvalidValue::new(
            format!(
                "{}, or a link on that path, belongs to user {owner}",
                path.display()
            ),
            format!("let it belong to user {user}, which reads it"),
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: u32 = 990;
    const OTHER: u32 = 1000;

    fn access(owner: u32, mode: u32) -> Access {
        Access {
            owner,
            mode,
            link_owners: [].into(),
        }
    }

    #[test]
    fn only_the_owner_or_a_group_chosen_by_root_may_read_a_secret() {
        for (owner, mode) in [
            (USER, 0o600),
            (USER, 0o400),
            (ROOT, 0o600),
            (ROOT, 0o640),
            (ROOT, 0o440),
            (ROOT, 0o400),
        ] {
            assert_eq!(
                secret(Path::new("/k"), &access(owner, mode), USER),
                Ok(()),
                "{owner} {mode:o}"
            );
        }
        let rejected = [
            (OTHER, 0o600),
            (OTHER, 0o640),
            (USER, 0o640),
            (USER, 0o620),
            (USER, 0o604),
            (ROOT, 0o660),
            (ROOT, 0o644),
            (ROOT, 0o642),
        ];
        for (owner, mode) in rejected {
            assert!(
                secret(Path::new("/k"), &access(owner, mode), USER).is_err(),
                "{owner} {mode:o}"
            );
        }
        assert!(
            secret(Path::new("/k"), &access(USER, 0o600), ROOT).is_err(),
            "for root, the user of a service is another user"
        );
    }

    #[test]
    fn the_suggested_command_quotes_its_path() {
        let invalid = secret(Path::new("/my keys"), &access(USER, 0o644), USER).unwrap_err();
        assert_eq!(invalid.fix, "chmod 600 '/my keys'");
    }

    #[test]
    fn no_foreign_user_may_write_a_state_file() {
        for (owner, mode) in [(USER, 0o700), (USER, 0o775), (ROOT, 0o755), (ROOT, 0o2775)] {
            assert_eq!(
                state_file(Path::new("/s"), &access(owner, mode), USER),
                Ok(()),
                "{owner} {mode:o}"
            );
        }
        for (owner, mode) in [(USER, 0o777), (ROOT, 0o1777), (USER, 0o702), (OTHER, 0o700)] {
            assert!(
                state_file(Path::new("/s"), &access(owner, mode), USER).is_err(),
                "{owner} {mode:o}"
            );
        }
    }

    #[test]
    fn a_link_of_a_foreign_user_is_rejected() {
        for (link, accepted) in [(ROOT, true), (USER, true), (OTHER, false)] {
            let access = Access {
                link_owners: [ROOT, link].into(),
                ..access(ROOT, 0o440)
            };
            assert_eq!(
                (
                    secret(Path::new("/k"), &access, USER).is_ok(),
                    state_file(Path::new("/s"), &access, USER).is_ok()
                ),
                (accepted, accepted),
                "{link}"
            );
        }
    }
}
