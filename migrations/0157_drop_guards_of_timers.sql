-- These triggers acted only on statements of brokers that can no longer run beside this schema. So do those in the next two migrations.
DROP TRIGGER guard_firing ON queen.timers;
DROP TRIGGER reset_extras ON queen.timers;
DROP FUNCTION queen.guard_timer_firing, queen.reset_timer_extras;
