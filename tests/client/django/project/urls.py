from project.api import task

urlpatterns = []


@task
def welcome():
    return "Welcome"
