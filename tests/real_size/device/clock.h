// The engine's monotonic clock on the simulated device.
#pragma once

// Adds the modelled time of a computation.
void advance_clock(double seconds);
