//! An apiserver's figures of CPU, and how its own node derives them from samples.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::time::Moment;

/// How often a control-plane node takes a [`CpuSample`].
pub const CPU_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The period of [`Cpu::used`] and [`Cpu::spare`].
const RECENT_TIME: Duration = Duration::from_secs(3);
/// The period of the mean in [`Cpu::load`].
const MEAN_TIME: Duration = Duration::from_secs(30);
/// Without a sample for this long, a node has no figures.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(4);
/// If its load leaves this percentage of its capacity, an apiserver can take the clients of a node.
const MARGIN_PERCENT: u64 = 7;
/// If its load leaves less than this percentage, it is saturated. It can still have a margin.
const SATURATED_PERCENT: u64 = 10;
/// An apiserver that uses less than its limit divided by this is crowded out by other processes. Its own
/// work also keeps etcd and the kernel busy, so it need not use most of the limit itself.
const CROWDED_DIVISOR: u32 = 4;

/// What the kernel has counted for this node's apiserver in one period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuSample {
    pub period: Duration,
    pub used: Duration,
    /// What it could have got in addition, from idle CPUs and by its weight, within its quotas.
    pub spare: Duration,
    /// What it could get if no other process needed CPU.
    pub limit: Duration,
}

/// What a control-plane node gossips about its apiserver's CPU, in thousandths of a core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cpu {
    pub used: u32,
    /// What the apiserver has lately needed: the higher of `used` and a longer mean.
    pub load: u32,
    /// What it could get in addition.
    pub spare: u32,
    /// What it could get if no other process needed CPU.
    pub limit: u32,
    /// Changes with each sample, so that a receiver can tell steady figures from old ones.
    pub serial: u8,
}

impl Cpu {
    /// Whether the apiserver gets less than two fifths of the CPU that it has lately needed. One that is
    /// merely overloaded can fall to half, because it also needs less for the same work.
    fn has_fallen(self) -> bool {
        5 * u64::from(self.used) < 2 * u64::from(self.load)
    }

    /// Whether the apiserver's own load leaves it no room. A short lull does not change that.
    pub(super) fn is_saturated(self) -> bool {
        self.used > self.limit / CROWDED_DIVISOR
            && !self.has_room(SATURATED_PERCENT)
            && !self.has_fallen()
    }

    /// What the apiserver's load leaves. A busy apiserver has more spare CPU in each lull.
    pub(super) fn headroom(self) -> u32 {
        self.capacity().saturating_sub(self.load)
    }

    pub(super) fn has_margin(self) -> bool {
        self.has_room(MARGIN_PERCENT)
    }

    fn has_room(self, percent: u64) -> bool {
        self.headroom() > 0
            && 100 * u64::from(self.headroom()) >= percent * u64::from(self.capacity())
    }

    pub(super) fn capacity(self) -> u32 {
        self.used.saturating_add(self.spare)
    }
}

/// The recent samples of this node's own apiserver.
#[derive(Debug, Default)]
pub(super) struct CpuMeter {
    /// The newest is first.
    samples: VecDeque<CpuSample>,
    cpu: Option<Cpu>,
    serial: u8,
    sampled: Moment,
}

impl CpuMeter {
    pub(super) fn cpu(&self) -> Option<Cpu> {
        self.cpu
    }

    pub(super) fn add(&mut self, now: Moment, sample: CpuSample) {
        self.samples.push_front(sample);
        self.samples.truncate(self.of_last(MEAN_TIME).count());
        self.serial = self.serial.wrapping_add(1);
        self.sampled = now;
        let used = self.mean(RECENT_TIME, |sample| sample.used);
        let limit = self.mean(RECENT_TIME, |sample| sample.limit);
        let spare = self.mean(RECENT_TIME, |sample| sample.spare);
        self.cpu = Some(Cpu {
            used,
            load: used.max(self.mean(MEAN_TIME, |sample| sample.used)),
            // The kernel counts in ticks. A sample that is too low shows spare CPU, and one that is too
            // high cannot show less than none.
            spare: spare.min(limit.saturating_sub(used)),
            limit,
            serial: self.serial,
        });
    }

    /// Withdraws the figures if no samples arrive. The samples stay, because the measuring process
    /// may only be starved, and the apiserver's earlier load then matters most.
    pub(super) fn expire(&mut self, now: Moment) {
        if now >= self.sampled + SAMPLE_LIFETIME {
            self.cpu = None;
        }
    }

    /// The fewest samples that cover `time`.
    fn of_last(&self, time: Duration) -> impl Iterator<Item = &CpuSample> {
        let mut covered = Duration::ZERO;
        self.samples.iter().take_while(move |sample| {
            let is_needed = covered < time;
            covered = covered.saturating_add(sample.period.max(CPU_SAMPLE_INTERVAL));
            is_needed
        })
    }

    fn mean(&self, time: Duration, part: impl Fn(&CpuSample) -> Duration) -> u32 {
        let (mut period, mut cpu) = (0, 0);
        for sample in self.of_last(time) {
            period += sample.period.as_micros();
            cpu += part(sample).as_micros();
        }
        u32::try_from(1_000 * cpu / period.max(1)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays runs of `(seconds, used, spare)`, in thousandths of a core.
    fn play(runs: &[(u32, u64, u64)]) -> (CpuMeter, Moment) {
        let (mut meter, mut now) = (CpuMeter::default(), Moment::START);
        for &(seconds, used, spare) in runs {
            for _ in 0..seconds {
                now += CPU_SAMPLE_INTERVAL;
                let sample = CpuSample {
                    period: CPU_SAMPLE_INTERVAL,
                    used: Duration::from_millis(used),
                    spare: Duration::from_millis(spare),
                    limit: Duration::from_secs(2),
                };
                meter.add(now, sample);
            }
        }
        (meter, now)
    }

    #[test]
    fn the_load_rises_at_once_and_falls_slowly() {
        for (runs, expected) in [
            (&[(1, 400, 600)][..], (400, 400, 600)),
            (&[(60, 400, 600), (3, 1_000, 0)], (1_000, 1_000, 0)),
            (&[(60, 1_000, 600), (3, 100, 0)], (100, 910, 0)),
            (&[(60, 1_000, 600), (30, 100, 0)], (100, 100, 0)),
        ] {
            let cpu = play(runs).0.cpu().unwrap();
            assert_eq!((cpu.used, cpu.load, cpu.spare), expected, "{runs:?}");
        }
    }

    #[test]
    fn samples_that_jitter_around_the_limit_show_no_spare_cpu() {
        let (meter, _) = play(&[(1, 1_700, 300), (2, 2_150, 0)]);
        assert_eq!(
            meter.cpu().map(|cpu| (cpu.used, cpu.spare)),
            Some((2_000, 0))
        );
    }

    #[test]
    fn figures_end_without_samples() {
        let (mut meter, now) = play(&[(100, 400, 600)]);
        assert_eq!(meter.samples.len(), 30);
        meter.expire(now + Duration::from_secs(3));
        assert!(meter.cpu().is_some());
        meter.expire(now + Duration::from_secs(4));
        assert_eq!(meter.cpu(), None);
    }
}
