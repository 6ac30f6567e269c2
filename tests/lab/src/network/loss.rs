//! Drops a random share of the packets of an address, with nftables.
//!
//! Each namespace drops packets when they arrive. If a rule dropped them on their way out, the
//! sender's TCP would get an error, and would not treat them as lost.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;

use crate::netns::{Namespace, run};

/// Drops packets until this value is dropped. Only one can exist at a time.
#[must_use = "packets pass again when this is dropped"]
pub struct RandomLoss {
    machines: Vec<Arc<Namespace>>,
}

impl RandomLoss {
    /// Drops this percentage of the packets to an IPv4 address of the test's namespace, and of its
    /// packets to that namespace and to these machines.
    pub fn start(addr: IpAddr, percent: u8, machines: Vec<Arc<Namespace>>) -> Result<RandomLoss> {
        let loss = RandomLoss { machines };
        // A packet on loopback may have the address on both sides. `goto` gives it only one draw.
        loss.run_everywhere(&format!(
            "nft table ip loss {{
                chain draw {{ numgen random mod 100 < {percent} drop; }};
                chain arrival {{
                    type filter hook prerouting priority -400;
                    ip daddr {addr} goto draw;
                    ip saddr {addr} goto draw;
                }};
            }}"
        ))?;
        Ok(loss)
    }

    fn run_everywhere(&self, command: &str) -> Result<()> {
        run(command)?;
        let mut machines = self.machines.iter();
        machines.try_for_each(|machine| machine.enter(|| run(command))?)
    }
}

impl Drop for RandomLoss {
    fn drop(&mut self) {
        let _ = self.run_everywhere("nft delete table ip loss");
    }
}
