"""Words a run's findings on faults and on failed operations."""

from chandlery.bench.analysis.failures.findings import total_failures as total_failures
from chandlery.bench.report.failures.tables import (
    GENERATOR_ERROR_PREFIX as GENERATOR_ERROR_PREFIX,
)
from chandlery.bench.report.failures.tables import (
    failed_operations_section as failed_operations_section,
)
from chandlery.bench.report.failures.tables import failures_section as failures_section
