//! Fuzzes the search for hardware errors in a program's error output.

#![no_main]

#[path = "../../worker/src/output/hardware_error.rs"]
mod hardware_error;

use hardware_error::find_hardware_error;

cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    let message = String::from_utf8_lossy(bytes);
    let fault = find_hardware_error(&message);

    // The program's own errors change nothing, and no text can hide a fault.
    assert_eq!(find_hardware_error(&format!("CUDA error: out of memory\n{message}")), fault);
    assert!(find_hardware_error(&format!("{message}\nGPU has fallen off the bus")).is_some());
}
