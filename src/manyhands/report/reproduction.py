from manyhands.studies.reproduction_tables import HEADER as HEADER  # SHIM
from manyhands.studies.reproduction_tables import OVERVIEW as OVERVIEW  # SHIM
from manyhands.studies.reproduction_tables import overview as overview  # SHIM
from manyhands.studies.reproduction_tables import rows as rows  # SHIM
from manyhands.studies.reproduction_tables import summary as summary  # SHIM
