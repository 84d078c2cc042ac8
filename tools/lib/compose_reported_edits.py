from compose_project import Kinds

KINDS = Kinds()
