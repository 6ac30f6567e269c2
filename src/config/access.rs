//! Rules about owners and permissions: no other user may read a secret, or write what the agent
//! reads back.

use std::path::Path;

use super::error::InvalidValue;
use crate::world::Access;

const ROOT: u32 = 0;
const WRITE_BY_OTHERS: u32 = 0o002;
const ANY_BY_OTHERS: u32 = 0o007;
const WRITE_BY_GROUP: u32 = 0o020;
const ANY_BY_GROUP: u32 = 0o070;

/// Why another user could read or replace a file. The message follows the path.
#[derive(Debug, thiserror::Error)]
enum Violation {
    #[error("is reached by a link that belongs to user {0}")]
    ForeignLink(u32),
    #[error("belongs to user {owner}, which is neither root nor user {user}, which runs prismesh")]
    ForeignOwner { owner: u32, user: u32 },
    #[error("is open to others (mode {0:04o})")]
    Open(u32),
    #[error("can be written by others (mode {0:04o})")]
    Writable(u32),
}

impl Violation {
    fn at(&self, path: &Path, fix: &str) -> InvalidValue {
        InvalidValue::new(format!("{} {self}", path.display()), fix)
    }
}

/// Checks a file that holds a secret. `user` runs prismesh.
///
/// The file and the links that lead to it must belong to root or to `user`. Only the owner may
/// write or read the file. If root is the owner, the file's group may read too, because root has
/// chosen that group.
pub(crate) fn secret(path: &Path, access: &Access, user: u32) -> Result<(), InvalidValue> {
    let fix = "let it belong to the user that runs prismesh, with mode 0600, or to root and that user's group, with mode 0640";
    check_owners(access, user).map_err(|violation| violation.at(path, fix))?;
    let Access { owner, mode, .. } = *access;
    let forbidden = ANY_BY_OTHERS
        | if owner == ROOT {
            WRITE_BY_GROUP
        } else {
            ANY_BY_GROUP
        };
    if mode & forbidden != 0 {
        // A service that does not own the file reads it through its group.
        let wanted = if owner == user { "600" } else { "640" };
        return Err(Violation::Open(mode).at(path, &format!("chmod {wanted} {}", path.display())));
    }
    Ok(())
}

/// Checks the state directory: not every user may create files in it.
///
/// A group may write there, because links of other users are not followed and the content of the
/// files is sealed or bounded.
pub(crate) fn state_directory(path: &Path, access: &Access, user: u32) -> Result<(), InvalidValue> {
    let violation = match check_owners(access, user) {
        Err(violation) => violation,
        Ok(()) if access.mode & WRITE_BY_OTHERS != 0 => Violation::Writable(access.mode),
        Ok(()) => return Ok(()),
    };
    let fix = "name a directory that belongs to the user that runs prismesh and that no other user can write; a missing \
               directory is created";
    Err(violation.at(path, fix))
}

fn check_owners(access: &Access, user: u32) -> Result<(), Violation> {
    let is_foreign = |owner: u32| owner != ROOT && owner != user;
    if let Some(owner) = access.link_owners.iter().find(|owner| is_foreign(**owner)) {
        return Err(Violation::ForeignLink(*owner));
    }
    if is_foreign(access.owner) {
        return Err(Violation::ForeignOwner {
            owner: access.owner,
            user,
        });
    }
    Ok(())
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
    fn no_foreign_user_may_write_into_the_state_directory() {
        for (owner, mode) in [(USER, 0o700), (USER, 0o775), (ROOT, 0o755), (ROOT, 0o2775)] {
            assert_eq!(
                state_directory(Path::new("/s"), &access(owner, mode), USER),
                Ok(()),
                "{owner} {mode:o}"
            );
        }
        for (owner, mode) in [(USER, 0o777), (ROOT, 0o1777), (USER, 0o702), (OTHER, 0o700)] {
            assert!(
                state_directory(Path::new("/s"), &access(owner, mode), USER).is_err(),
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
                    state_directory(Path::new("/s"), &access, USER).is_ok()
                ),
                (accepted, accepted),
                "{link}"
            );
        }
    }
}
