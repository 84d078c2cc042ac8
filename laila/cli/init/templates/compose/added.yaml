# Adds laila to your services:
#
#   @COMPOSE@ up
@-@include: [@NODES_FILE@]
@+@include: [@EXAMPLE_FILE@] # without the example service: [@NODES_FILE@]

# A service that you name here keeps the other settings that it has in your files.
@HOW_TO_CONNECT@
