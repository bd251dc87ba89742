//! Learning rate schedules: linear warm-up, then a constant rate, or linear or cosine decay. The
//! rate is a pure function of the step, so a resumed job continues exactly. The cosine comes from
//! the `libm` crate, because the system's math library could round differently on different hosts.

use std::f64::consts::PI;

/// The shape after the warm-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecayShape {
    /// Stays at the peak.
    Constant,
    /// Falls in a straight line to the minimum at the last step.
    Linear,
    /// Falls along half a cosine (Loshchilov and Hutter, 2017) to the minimum at the last step.
    Cosine,
}

/// Maps each step to a learning rate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LearningRateSchedule {
    /// The shape after the warm-up.
    pub shape: DecayShape,
    /// Rate at the end of the warm-up.
    pub peak: f64,
    /// The rate at the last step, as a fraction of the peak.
    pub min_ratio: f64,
    /// The number of steps over which the rate rises from `peak / warmup_steps` to the peak.
    pub warmup_steps: u64,
    /// The length of the job.
    pub total_steps: u64,
}

impl LearningRateSchedule {
    /// Returns the learning rate for the 0-based `step`.
    pub fn rate(&self, step: u64) -> f64 {
        if step < self.warmup_steps {
            return self.peak * (step + 1) as f64 / self.warmup_steps as f64;
        }

        let decay_steps =
            self.total_steps.saturating_sub(self.warmup_steps).saturating_sub(1).max(1);
        let progress = ((step - self.warmup_steps) as f64 / decay_steps as f64).min(1.0);
        let decay_factor = match self.shape {
            DecayShape::Constant => return self.peak,
            DecayShape::Linear => 1.0 - progress,
            DecayShape::Cosine => 0.5 * (1.0 + libm::cos(PI * progress)),
        };
        self.peak * (self.min_ratio + (1.0 - self.min_ratio) * decay_factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_rises_to_the_peak_and_decays_to_the_minimum() {
        for (shape, middle) in
            [(DecayShape::Linear, 0.55), (DecayShape::Cosine, 0.55), (DecayShape::Constant, 1.0)]
        {
            let schedule = LearningRateSchedule {
                shape,
                peak: 1.0,
                min_ratio: 0.1,
                warmup_steps: 10,
                total_steps: 31,
            };
            assert_eq!(schedule.rate(0), 0.1);
            assert_eq!(schedule.rate(9), 1.0);
            assert_eq!(schedule.rate(10), 1.0);
            assert!((schedule.rate(20) - middle).abs() < 1e-12);
            let end = if shape == DecayShape::Constant { 1.0 } else { 0.1 };
            assert!((schedule.rate(30) - end).abs() < 1e-12);
        }
    }
}
